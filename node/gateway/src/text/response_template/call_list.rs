//! `python-call-list`: calls in the strict part of Python's syntax that transformers reads. A call that it refuses must
//! not earn a reward here, because it would fail once the model is exported.

use serde_json::{Map, Value, json};

const DEPTH_MAX: usize = 100;
const INTEGER_MAX: u64 = (1 << 53) - 1;

/// The `name` and the `arguments` of each call.
pub(super) fn parse(text: &str) -> Option<Value> {
    let mut reader = Reader { rest: text };
    reader.take('[')?;
    let calls = reader.items(']', |reader| {
        let name = reader.name()?;
        reader.take('(')?;
        Some(json!({ "name": name, "arguments": reader.members(Reader::name, '=', ')', 0)? }))
    })?;
    reader.peek().is_none().then(|| calls.into())
}

struct Reader<'a> {
    rest: &'a str,
}

impl Reader<'_> {
    fn peek(&mut self) -> Option<char> {
        self.rest = self.rest.trim_start_matches([' ', '\t', '\n', '\r']);
        self.rest.chars().next()
    }

    fn take(&mut self, sign: char) -> Option<()> {
        self.peek();
        self.rest.strip_prefix(sign).map(|rest| self.rest = rest)
    }

    fn word(&mut self, signs: &str) -> String {
        self.peek();
        let rest = self.rest.trim_start_matches(|c: char| c.is_ascii_alphanumeric() || signs.contains(c));
        let all = std::mem::replace(&mut self.rest, rest);
        all[..all.len() - rest.len()].to_owned()
    }

    fn name(&mut self) -> Option<String> {
        let name = self.word("_-.");
        (!name.starts_with(|c: char| c.is_ascii_digit()) && !name.split(['-', '.']).any(str::is_empty)).then_some(name)
    }

    fn items<T>(&mut self, close: char, item: impl Fn(&mut Self) -> Option<T>) -> Option<Vec<T>> {
        let mut items = Vec::new();
        while self.take(close).is_none() {
            if !items.is_empty() {
                self.take(',')?;
            }
            items.push(item(self)?);
        }
        Some(items)
    }

    /// Keys with their values. No key may come twice.
    fn members(
        &mut self,
        key: fn(&mut Self) -> Option<String>,
        sign: char,
        close: char,
        depth: usize,
    ) -> Option<Value> {
        let pairs =
            self.items(close, |reader| Some((key(reader)?, reader.take(sign).and_then(|()| reader.value(depth))?)))?;
        let count = pairs.len();
        Some(Map::from_iter(pairs)).filter(|members| members.len() == count).map(Value::Object)
    }

    fn value(&mut self, depth: usize) -> Option<Value> {
        if depth < DEPTH_MAX && self.take('[').is_some() {
            return self.items(']', |reader| reader.value(depth + 1)).map(Value::Array);
        }
        if depth < DEPTH_MAX && self.take('{').is_some() {
            return self.members(Self::string, ':', '}', depth + 1);
        }
        if matches!(self.peek()?, '\'' | '"') {
            return self.string().map(Value::String);
        }
        match self.word("+-.").as_str() {
            "True" | "true" => Some(true.into()),
            "False" | "false" => Some(false.into()),
            "None" | "null" => Some(Value::Null),
            number if serde_json::from_str::<f64>(number).is_err() => None,
            number if number.contains(['.', 'e', 'E']) => number.parse::<f64>().ok().map(Value::from),
            number => number.parse().ok().filter(|it: &i64| it.unsigned_abs() <= INTEGER_MAX).map(Value::from),
        }
    }

    /// A string on one line, with JSON's escapes and `\'`.
    fn string(&mut self) -> Option<String> {
        let quote = self.peek().filter(|c| matches!(c, '\'' | '"'))?;
        let (mut json, mut characters) = (String::from('"'), self.rest[1..].chars());
        loop {
            match characters.next().filter(|c| !matches!(c, '\n' | '\r'))? {
                end if end == quote => break,
                '\\' => match characters.next()? {
                    '\'' => json.push('\''),
                    next => json.extend(['\\', next]),
                },
                control @ (..' ' | '"') => json += &format!("\\u{:04x}", u32::from(control)),
                other => json.push(other),
            }
        }
        self.rest = characters.as_str();
        serde_json::from_str(&(json + "\"")).ok()
    }
}
