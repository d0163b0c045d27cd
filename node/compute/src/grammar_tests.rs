use starling_fixtures::grammar::{END, PERSON, tokenizer};

use super::*;

fn grammars() -> Grammars {
    Grammars::new(tokenizer().as_bytes()).unwrap()
}

#[test]
fn a_mask_has_what_the_grammar_lets_follow_and_the_end_where_it_is_complete() {
    let grammars = grammars();
    let mut c = grammars.constrain(r#"start: "yes" | "ya" "!"?"#, &[], &[END, 9999]).unwrap();
    let next = |c: &Constraint| c.next().unwrap().to_list();
    assert_eq!(next(&c), [u32::from(b'y')]);
    assert!(c.forces(u32::from(b'y')));
    c.advance(u32::from(b'y'));
    assert_eq!(next(&c), [u32::from(b'a'), u32::from(b'e')]);
    assert!(!c.forces(u32::from(b'a')));
    let mut other = c.clone();
    c.advance(u32::from(b'a'));
    assert_eq!(next(&c), [u32::from(b'!'), END]);
    c.advance(u32::from(b'!'));
    assert_eq!(next(&c), [END]);
    // A copy has its own place in the grammar.
    other.advance(u32::from(b'e'));
    assert_eq!(next(&other), [u32::from(b's')]);
}

#[test]
fn forced_text_is_forced_however_it_is_cut_into_tokens() {
    let grammars = grammars();
    let (quoted, na, name) = (257, 261, 260);
    let mut c = grammars.constrain(PERSON, &[], &[END]).unwrap();
    assert!(c.next().unwrap().is_allowed(quoted) && c.next().unwrap().is_allowed(u32::from(b'{')));
    assert!(c.forces(quoted) && c.forces(u32::from(b'{')));
    c.advance(quoted);
    assert!(c.forces(name) && c.forces(na) && c.forces(u32::from(b'n')));
    // After `"name": "A` there is a choice.
    let c = grammars.constrain(PERSON, &[quoted, name, 258, u32::from(b'"'), u32::from(b'A')], &[END]).unwrap();
    assert_eq!(c.next().unwrap().to_list(), [u32::from(b'd'), u32::from(b'l')]);
    assert!(!c.forces(u32::from(b'd')));
}

#[test]
fn what_does_not_compile_or_match_is_refused_with_its_reason() {
    let grammars = grammars();
    let refuse = |grammar: &str, answer: &[u32]| match grammars.constrain(grammar, answer, &[END]) {
        Err(EngineError::Grammar { reason }) => reason,
        other => panic!("{grammar}: {other:?}"),
    };
    for (grammar, words) in [
        ("start: nowhere", "nowhere"),
        ("start: %json { \"type\": \"strange\" }", "strange"),
        ("start: %json { \"type\": \"object\", \"if\": {} }", "if"),
        ("start: /(/", "regex"),
        ("", ""),
    ] {
        let reason = refuse(grammar, &[]);
        assert!(reason.contains(words) && !reason.is_empty(), "{grammar}: {reason}");
    }
    refuse("start: \"a\"", &[u32::from(b'b')]);
    // A grammar beyond the limits.
    let large: String = (0..60_000).map(|i| format!("| \"w{i}\" \"x\" ")).collect();
    refuse(&format!("start: \"a\" {large}"), &[]);
    assert!(matches!(Grammars::new(b"{}"), Err(EngineError::Grammar { .. })));
    assert!(matches!(Grammars::new(b"no json"), Err(EngineError::Grammar { .. })));
}

#[test]
fn the_last_grammars_are_remembered_and_no_more() {
    let grammars = grammars();
    let grammar = |i: usize| format!("start: \"{i}\"");
    for i in 0..REMEMBERED + 2 {
        grammars.constrain(&grammar(i), &[], &[END]).unwrap();
        grammars.constrain(&grammar(0), &[], &[END]).unwrap();
    }
    assert!(grammars.remembers(&grammar(0)) && !grammars.remembers(&grammar(1)));
    assert_eq!(grammars.known.lock().len(), REMEMBERED);
}
