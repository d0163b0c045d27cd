//! Messages in the form in which conversations are compared.

use crate::ids::Hash;
use std::borrow::Cow;

/// A message in the form in which conversations are compared.
///
/// Make it canonical before it comes here: one role name for one role, tool arguments in one spelling, an assistant's
/// text without the white space that clients trim.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CanonicalMessage<'a> {
    /// `system`, `user`, `assistant` or `tool`.
    pub role: Cow<'a, str>,
    /// The participant's name, where the template prints it.
    pub name: Option<Cow<'a, str>>,
    /// Text content, all parts joined.
    pub text: Cow<'a, str>,
    /// The assistant's tool calls: name and arguments as JSON text.
    pub tool_calls: Vec<(Cow<'a, str>, Cow<'a, str>)>,
    /// Id of the tool call that a tool's message answers, where the template prints it.
    pub tool_call_id: Option<Cow<'a, str>>,
    /// The hash of each image, after the number of the text's bytes that stand before it.
    pub images: Vec<(usize, Hash)>,
}

impl CanonicalMessage<'_> {
    /// The chain's next link: blake3 of the link before and of every field with its length.
    pub(super) fn link(&self, before: &Hash) -> Hash {
        fn part(h: &mut blake3::Hasher, s: &str) {
            h.update(&(s.len() as u64).to_le_bytes());
            h.update(s.as_bytes());
        }
        fn option(h: &mut blake3::Hasher, s: Option<&str>) {
            h.update(&[u8::from(s.is_some())]);
            part(h, s.unwrap_or_default());
        }
        let mut h = blake3::Hasher::new();
        h.update(&before.0);
        part(&mut h, &self.role);
        option(&mut h, self.name.as_deref());
        part(&mut h, &self.text);
        option(&mut h, self.tool_call_id.as_deref());
        h.update(&(self.tool_calls.len() as u64).to_le_bytes());
        for (name, arguments) in &self.tool_calls {
            part(&mut h, name);
            part(&mut h, arguments);
        }
        for (at, hash) in &self.images {
            h.update(&(*at as u64).to_le_bytes()).update(&hash.0);
        }
        Hash(*h.finalize().as_bytes())
    }

    /// A copy that borrows nothing.
    pub(super) fn owned(&self) -> CanonicalMessage<'static> {
        fn own(s: &str) -> Cow<'static, str> {
            Cow::Owned(s.to_owned())
        }
        let role = ["system", "user", "assistant", "tool"].into_iter().find(|role| self.role == *role);
        CanonicalMessage {
            role: role.map_or_else(|| own(&self.role), Cow::Borrowed),
            name: self.name.as_deref().map(own),
            text: own(&self.text),
            tool_calls: self.tool_calls.iter().map(|(name, arguments)| (own(name), own(arguments))).collect(),
            tool_call_id: self.tool_call_id.as_deref().map(own),
            images: self.images.clone(),
        }
    }

    pub(super) fn len_bytes(&self) -> usize {
        self.text.len() + self.tool_calls.iter().map(|(name, arguments)| name.len() + arguments.len()).sum::<usize>()
    }

    /// Whether role, text and images are equal; tool calls may differ.
    pub(super) fn reads_like(&self, other: &CanonicalMessage<'_>) -> bool {
        self.role == other.role && self.text == other.text && self.images == other.images
    }
}
