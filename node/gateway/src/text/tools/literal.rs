//! Python's literals as JSON, with the values that `ast.literal_eval` gives them.
//!
//! As in vLLM, tuples and sets become lists, JSON's three constants count too, and any string may have line breaks.
//! The crates that parse Python either lack raw strings and a limit of depth, or bring a parser of the whole language.

use serde_json::Value;

/// The most brackets that may be open at once. JSON parsers usually stop at 128.
const DEPTH_MAX: usize = 100;
/// The longest literal, and the longest list of calls.
pub(super) const LEN_BYTES_MAX: usize = 1 << 20;
/// The longest integer, as in Python.
const DIGITS_MAX: usize = 4300;

/// `text` as JSON, if it is one literal that JSON can hold.
pub(super) fn to_json(text: &str) -> Option<String> {
    first(text).filter(|(_, rest)| rest.is_empty()).map(|(json, _)| json)
}

/// The literal with which `text` begins as JSON, and the text from the next token on.
pub(super) fn first(text: &str) -> Option<(String, &str)> {
    let mut reader = Reader { rest: Some(text).filter(|text| text.len() <= LEN_BYTES_MAX)? };
    let json = reader.value(0)?;
    Some((json, after_space(reader.rest)))
}

/// `text` without the white space, comments and continued lines at its start.
pub(super) fn after_space(mut text: &str) -> &str {
    loop {
        text = text.trim_start();
        if let Some(comment) = text.strip_prefix('#') {
            text = comment.trim_start_matches(|c| c != '\n' && c != '\r');
        } else if text.starts_with("\\\n") || text.starts_with("\\\r") {
            text = &text[1..];
        } else {
            return text;
        }
    }
}

struct Reader<'a> {
    rest: &'a str,
}

impl<'a> Reader<'a> {
    /// Takes `sign` if it is the next token.
    fn takes(&mut self, sign: char) -> bool {
        after_space(self.rest).strip_prefix(sign).map(|rest| self.rest = rest).is_some()
    }

    fn take_while(&mut self, belongs: impl FnMut(char) -> bool) -> &'a str {
        let taken;
        (taken, self.rest) = self.rest.split_at(self.rest.len() - self.rest.trim_start_matches(belongs).len());
        taken
    }

    /// The next value, around which `depth` brackets are open.
    fn value(&mut self, depth: usize) -> Option<String> {
        self.rest = after_space(self.rest);
        if string_opening(self.rest).is_some() {
            return self.strings();
        }
        match self.rest.chars().next()? {
            bracket @ ('[' | '(' | '{') if depth < DEPTH_MAX => self.collection(bracket, depth + 1),
            sign @ ('-' | '+') => {
                self.takes(sign);
                let brackets = (depth..DEPTH_MAX).take_while(|_| self.takes('(')).count();
                self.rest = after_space(self.rest);
                let number = self.number().filter(|_| (0..brackets).all(|_| self.takes(')')))?;
                Some(if sign == '-' && number != "0" { format!("-{number}") } else { number })
            }
            '0'..='9' | '.' => self.number(),
            _ => match self.take_while(|c| c.is_alphanumeric() || c == '_') {
                "True" | "true" => Some("true".into()),
                "False" | "false" => Some("false".into()),
                "None" | "null" => Some("null".into()),
                _ => None,
            },
        }
    }

    fn collection(&mut self, open: char, depth: usize) -> Option<String> {
        self.takes(open);
        let close = match open {
            '[' => ']',
            '(' => ')',
            _ => '}',
        };
        let (mut items, mut pairs, mut has_comma) = (Vec::new(), 0, true);
        while !self.takes(close) {
            let mut item = has_comma.then(|| self.value(depth))??;
            if open == '{' && self.takes(':') {
                item = format!("{}: {}", as_key(item)?, self.value(depth)?);
                pairs += 1;
            }
            items.push(item);
            has_comma = self.takes(',');
        }
        match open {
            '(' if items.len() == 1 && !has_comma => items.pop(),
            '{' if pairs == items.len() => Some(format!("{{{}}}", items.join(", "))),
            _ => (pairs == 0).then(|| format!("[{}]", items.join(", "))),
        }
    }

    /// A number without a sign.
    fn number(&mut self) -> Option<String> {
        let radix = match self.rest.get(..2) {
            Some("0x" | "0X") => 16,
            Some("0o" | "0O") => 8,
            Some("0b" | "0B") => 2,
            _ => 10,
        };
        let mut last = ' ';
        let written = self.take_while(|c| {
            let is_in_exponent = matches!(std::mem::replace(&mut last, c), 'e' | 'E') && radix == 10;
            c.is_alphanumeric() || c == '_' || c == '.' || (is_in_exponent && matches!(c, '+' | '-'))
        });
        let is_digit = |at: usize| written.as_bytes().get(at).is_some_and(|byte| char::from(*byte).is_digit(radix));
        let follows_digit = |at: usize| at.checked_sub(1).is_some_and(is_digit) || (radix != 10 && at == 2);
        if !written.match_indices('_').all(|(at, _)| follows_digit(at) && is_digit(at + 1)) {
            return None;
        }
        let digits = written[if radix == 10 { 0 } else { 2 }..].replace('_', "");
        if radix == 10 && digits.contains(['.', 'e', 'E']) {
            return serde_json::Number::from_f64(digits.parse().ok()?).map(|number| number.to_string());
        }
        // Python refuses leading zeros, and a postal code would lose them.
        in_decimal(&digits, radix).filter(|decimal| radix != 10 || decimal == "0" || *decimal == digits)
    }

    /// Neighbouring strings, which are one.
    fn strings(&mut self) -> Option<String> {
        let mut joined = String::new();
        while let Some((prefix, quote, rest)) = string_opening(after_space(self.rest)) {
            let end = closing_quotes(rest, quote).next()?;
            let mut text = rest[..end].to_owned();
            self.rest = &rest[end + quote.len()..];
            if quote.len() == 3 {
                text = text.replace("\r\n", "\n").replace('\r', "\n");
            }
            if prefix.contains(['f', 'F']) && text.contains(['{', '}']) {
                return None;
            }
            joined += &if prefix.contains(['r', 'R']) { text } else { unescaped(&text)? };
        }
        Some(Value::from(joined).to_string())
    }
}

/// The prefix and the quote of the string with which `text` begins, and the text after them.
fn string_opening(text: &str) -> Option<(&str, &'static str, &str)> {
    let (prefix, rest) = text.split_at(text.bytes().take(3).position(|byte| !byte.is_ascii_alphabetic())?);
    let quote = ["'''", "\"\"\"", "'", "\""].into_iter().find(|quote| rest.starts_with(quote))?;
    let is_known = ["", "r", "u", "f", "rf", "fr"].iter().any(|known| prefix.eq_ignore_ascii_case(known));
    is_known.then(|| (prefix, quote, &rest[quote.len()..]))
}

/// The positions in `text` at which `quote` stands without a backslash.
pub(super) fn closing_quotes<'a>(text: &'a str, quote: &'a str) -> impl Iterator<Item = usize> + 'a {
    let mut is_escaped = false;
    (0..text.len()).filter(move |at| {
        let rest = &text.as_bytes()[*at..];
        let closes = !is_escaped && rest.starts_with(quote.as_bytes());
        is_escaped = !is_escaped && rest[0] == b'\\';
        closes
    })
}

/// The value of the text between a string's quotes. An unknown escape keeps its backslash.
pub(super) fn unescaped(mut text: &str) -> Option<String> {
    // Two escapes may be the halves of one character.
    let mut units = Vec::with_capacity(text.len());
    while let Some((before, escape)) = text.split_once('\\') {
        units.extend(before.encode_utf16());
        let hexadecimal = |len: usize| {
            let digits = escape.get(1..=len).filter(|digits| digits.bytes().all(|byte| byte.is_ascii_hexdigit()))?;
            Some((u32::from_str_radix(digits, 16).ok(), len + 1))
        };
        let (code, len) = match escape.chars().next()? {
            '\r' if escape.starts_with("\r\n") => (None, 2),
            '\n' | '\r' => (None, 1),
            same @ ('\\' | '\'' | '"') => (Some(same.into()), 1),
            letter @ ('a' | 'b' | 't' | 'n' | 'v' | 'f' | 'r') => {
                ((7..).zip("abtnvfr".chars()).find(|(_, it)| *it == letter).map(|(code, _)| code), 1)
            }
            '0'..='7' => {
                let len = escape.bytes().take(3).take_while(|byte| matches!(byte, b'0'..=b'7')).count();
                (u32::from_str_radix(&escape[..len], 8).ok(), len)
            }
            'x' => hexadecimal(2)?,
            'u' => hexadecimal(4)?,
            'U' => hexadecimal(8)?,
            'N' => {
                let (name, _) = escape.strip_prefix("N{")?.split_once('}')?;
                (Some(unicode_names2::character(name)?.into()), name.len() + 3)
            }
            _ => (Some('\\'.into()), 0),
        };
        if let Some(code) = code {
            match u16::try_from(code) {
                Ok(unit) => units.push(unit),
                Err(_) => units.extend_from_slice(char::from_u32(code)?.encode_utf16(&mut [0; 2])),
            }
        }
        text = &escape[len..];
    }
    units.extend(text.encode_utf16());
    String::from_utf16(&units).ok()
}

/// A key of a dict as `json.dumps` writes it.
fn as_key(json: String) -> Option<String> {
    match json.chars().next()? {
        '"' => Some(json),
        '[' | '{' => None,
        _ => Some(format!("\"{json}\"")),
    }
}

/// An integer of any size in the base 10.
fn in_decimal(digits: &str, radix: u32) -> Option<String> {
    const LIMB: u64 = 10_u64.pow(15);
    if !(1..=DIGITS_MAX).contains(&digits.len()) {
        return None;
    }
    let mut limbs = vec![0];
    for digit in digits.chars() {
        let mut carry = u64::from(digit.to_digit(radix)?);
        for limb in &mut limbs {
            carry += *limb * u64::from(radix);
            (*limb, carry) = (carry % LIMB, carry / LIMB);
        }
        limbs.extend((carry > 0).then_some(carry));
    }
    let highest = limbs.pop()?.to_string();
    Some(limbs.iter().rev().fold(highest, |all, limb| all + &format!("{limb:015}")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::Command;

    #[test]
    fn generated_literals_get_the_values_of_python() {
        let script = starling_fixtures::repository().join("tests/goldens/literals.py");
        let output = Command::new("python3").arg(script).output().unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        let cases: Vec<(String, Option<String>)> = serde_json::from_slice(&output.stdout).unwrap();
        assert_eq!(cases.iter().filter(|(_, json)| json.is_some()).count(), 10_000);
        for (literal, expected) in cases {
            // Integers are compared as texts too, since a `Value` rounds large ones.
            let long_integers = |json: &str| {
                let runs = json.split(|c: char| !c.is_ascii_digit() && c != '.');
                runs.filter(|run| run.len() > 18 && !run.contains('.')).map(str::to_owned).collect::<Vec<_>>()
            };
            let read = |json: String| (serde_json::from_str::<Value>(&json).unwrap(), long_integers(&json));
            assert_eq!(to_json(&literal).map(read), expected.map(read), "{literal}");
        }
    }

    #[test]
    fn literals_beyond_the_limits_are_refused() {
        let nested = |depth: usize| "[".repeat(depth) + &"]".repeat(depth);
        let text = |len: usize| format!("'{}'", "a".repeat(len - 2));
        for (make, limit) in [
            (&nested as &dyn Fn(usize) -> String, DEPTH_MAX),
            (&text, LEN_BYTES_MAX),
            (&|len| "9".repeat(len), DIGITS_MAX),
        ] {
            assert!(to_json(&make(limit)).is_some() && to_json(&make(limit + 1)).is_none(), "{limit}");
        }
        for open in ["(", "[", "{", "-", "-(", "{'a':"] {
            assert_eq!(to_json(&open.repeat(200_000)), None);
        }
    }
}
