//! The tokens of all calls of an episode as a radix tree, which stores common prefixes once. Its shape depends on the
//! sequences in it and not on the order in which they came.

use std::ops::Range;

/// Tokens without a branch between them.
#[derive(Clone, Debug, Default)]
struct Run {
    parent: Option<usize>,
    /// Number of tokens on the path before it.
    start: usize,
    tokens: Vec<u32>,
    /// Runs that follow, by their first tokens, which differ; ascending.
    children: Vec<(u32, usize)>,
}

impl Run {
    fn end(&self) -> usize {
        self.start + self.tokens.len()
    }
}

/// The first `len` tokens of the path to a run. Stays valid however the tree grows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct TokenPosition {
    run: usize,
    pub(super) len: usize,
}

impl TokenPosition {
    /// The place before the first token.
    pub(super) const START: Self = Self { run: 0, len: 0 };
}

/// The radix tree, with the root in front.
#[derive(Clone, Debug)]
pub(super) struct TokenTree {
    runs: Vec<Run>,
}

impl Default for TokenTree {
    fn default() -> Self {
        Self { runs: vec![Run::default()] }
    }
}

/// The tree's leaves, in the order of their tokens.
#[derive(Debug)]
pub(super) struct Leaves {
    /// The end of each leaf.
    pub(super) ends: Vec<TokenPosition>,
    /// For each run, the leaves below it.
    behind: Vec<Range<usize>>,
}

impl TokenTree {
    /// The run with the last token before `place`. When a run is cut in two, its number stays with the lower part.
    fn run_of(&self, place: TokenPosition) -> usize {
        let above = |&run: &usize| self.runs[run].parent.filter(|_| place.len <= self.runs[run].start);
        std::iter::successors(Some(place.run), above).last().unwrap_or(place.run)
    }

    /// Number of tokens in the tree.
    pub(super) fn len(&self) -> usize {
        self.runs.iter().map(|run| run.tokens.len()).sum()
    }

    /// Whether `place` is the end of a leaf.
    pub(super) fn is_tip(&self, place: TokenPosition) -> bool {
        let run = &self.runs[self.run_of(place)];
        run.children.is_empty() && run.end() == place.len
    }

    /// All tokens up to `place`.
    pub(super) fn path(&self, place: TokenPosition) -> Vec<u32> {
        let above = |&run: &usize| self.runs[run].parent;
        let runs: Vec<usize> = std::iter::successors(Some(self.run_of(place)), above).collect();
        let mut tokens = Vec::with_capacity(place.len);
        for run in runs.into_iter().rev().map(|run| &self.runs[run]) {
            tokens.extend_from_slice(&run.tokens[..run.tokens.len().min(place.len - run.start)]);
        }
        tokens
    }

    /// Adds `tokens` behind `from`: along existing runs as far as they agree, then as a new branch. Returns the end,
    /// and whether the tokens branch off from others.
    pub(super) fn extend(&mut self, from: TokenPosition, mut tokens: &[u32]) -> (TokenPosition, bool) {
        let (mut at, mut len) = (self.run_of(from), from.len);
        loop {
            let run = &self.runs[at];
            let same = common_len(&run.tokens[len - run.start..], tokens);
            len += same;
            tokens = &tokens[same..];
            let Some(&first) = tokens.first() else { return (TokenPosition { run: at, len }, false) };
            if len < run.end() {
                at = self.cut(at, len);
                return (self.branch(at, len, tokens), true);
            }
            match run.children.binary_search_by_key(&first, |(token, _)| *token) {
                Ok(child) => at = run.children[child].1,
                Err(_) if run.children.is_empty() => {
                    self.runs[at].tokens.extend_from_slice(tokens);
                    return (TokenPosition { run: at, len: len + tokens.len() }, false);
                }
                Err(_) => return (self.branch(at, len, tokens), true),
            }
        }
    }

    /// Cuts a run in two behind the path's token `len`. Returns the upper part, which gets the new number.
    fn cut(&mut self, run: usize, len: usize) -> usize {
        let upper = self.runs.len();
        let lower = &mut self.runs[run];
        let rest = lower.tokens.split_off(len - lower.start);
        let tokens = std::mem::replace(&mut lower.tokens, rest);
        let (parent, start) = (lower.parent.replace(upper), std::mem::replace(&mut lower.start, len));
        let children = vec![(lower.tokens[0], run)];
        if let Some(parent) = parent {
            for child in self.runs[parent].children.iter_mut().filter(|(_, child)| *child == run) {
                child.1 = upper;
            }
        }
        self.runs.push(Run { parent, start, tokens, children });
        upper
    }

    /// Adds a run at the end of `parent`.
    fn branch(&mut self, parent: usize, start: usize, tokens: &[u32]) -> TokenPosition {
        let run = self.runs.len();
        let children = &mut self.runs[parent].children;
        let at = children.partition_point(|(token, _)| *token < tokens[0]);
        children.insert(at, (tokens[0], run));
        self.runs.push(Run { parent: Some(parent), start, tokens: tokens.to_vec(), children: Vec::new() });
        TokenPosition { run, len: start + tokens.len() }
    }

    /// All leaves; a tree without tokens has one.
    pub(super) fn leaves(&self) -> Leaves {
        let mut leaves = Leaves { ends: Vec::new(), behind: vec![0..0; self.runs.len()] };
        let mut open = vec![(self.run_of(TokenPosition::START), false)];
        while let Some((at, seen)) = open.pop() {
            if seen {
                leaves.behind[at].end = leaves.ends.len();
                continue;
            }
            let run = &self.runs[at];
            leaves.behind[at].start = leaves.ends.len();
            open.push((at, true));
            open.extend(run.children.iter().rev().map(|(_, child)| (*child, false)));
            if run.children.is_empty() {
                leaves.ends.push(TokenPosition { run: at, len: run.end() });
            }
        }
        leaves
    }

    /// The leaves whose path leads through `place`.
    pub(super) fn behind(&self, leaves: &Leaves, place: TokenPosition) -> Range<usize> {
        leaves.behind[self.run_of(place)].clone()
    }
}

/// Number of tokens with which both begin.
pub(crate) fn common_len(a: &[u32], b: &[u32]) -> usize {
    let len = a.len().min(b.len());
    // Calls mostly repeat the whole run, and comparing slices is fast.
    if a[..len] == b[..len] { len } else { a.iter().zip(b).take_while(|(a, b)| a == b).count() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn places_stay_while_runs_are_cut_and_leaves_come_in_order() {
        let mut tree = TokenTree::default();
        let (whole, left) = tree.extend(TokenPosition::START, &[1, 2, 3, 4, 5]);
        assert!(tree.is_tip(whole) && !left);
        let (two, left) = tree.extend(TokenPosition::START, &[1, 2]);
        assert!(!tree.is_tip(two) && !left);
        let (other, left) = tree.extend(two, &[0, 9]);
        assert!(left);
        assert_eq!(tree.extend(TokenPosition::START, &[7]), (TokenPosition { run: 4, len: 1 }, true));
        assert_eq!(tree.path(whole), [1, 2, 3, 4, 5]);
        assert_eq!(tree.path(two), [1, 2]);
        assert_eq!(tree.path(other), [1, 2, 0, 9]);
        assert_eq!(tree.path(TokenPosition::START), [0; 0]);
        let leaves = tree.leaves();
        let ends: Vec<_> = leaves.ends.iter().map(|end| tree.path(*end)).collect();
        assert_eq!(ends, [vec![1, 2, 0, 9], vec![1, 2, 3, 4, 5], vec![7]]);
        assert_eq!(tree.behind(&leaves, two), 0..2);
        assert_eq!(tree.behind(&leaves, whole), 1..2);
        assert_eq!(tree.behind(&leaves, TokenPosition::START), 0..3);
        let (longer, left) = tree.extend(whole, &[6]);
        assert!(tree.is_tip(longer) && !left && tree.path(longer) == [1, 2, 3, 4, 5, 6]);
    }
}
