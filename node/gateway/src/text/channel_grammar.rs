//! Grammar rules for tool calls that are messages of their own, as those of gpt-oss and Muse.

use super::grammar::Rules;
use super::tools::channels::{CHANNEL, Headers, MESSAGE, TO_FUNCTION};
use super::{ChatFormat, Form, Function};

impl ChatFormat {
    /// Adds the rules `calls` and `mixed`.
    pub(super) fn channel_calls(&self, headers: &Headers, form: &Form<'_>, rules: &mut Rules) -> Result<(), String> {
        let dialect = self.tool_format.dialect();
        if let Some(dialect) = dialect {
            self.xml_text(dialect, rules);
        }
        let mut names = Vec::new();
        for (index, function) in form.functions.iter().enumerate() {
            let call = match dialect {
                Some(dialect) => {
                    let header = self.spelled(&format!(" to={}{MESSAGE}{}", function.name, dialect.opening()));
                    format!("{header} {}", self.xml_call(dialect, function)?)
                }
                None => self.harmony_call(function),
            };
            names.push(format!("call_{index}"));
            rules.add(&names[index], &call);
            rules.check()?;
        }
        rules.add("call", &names.join(" | "));
        rules.add("next", &self.spelled(headers.next));
        // gpt-oss ends its completion with its first call.
        rules.add("calls", if form.one_call || dialect.is_none() { "call" } else { "call (next call)*" });
        rules.add("preamble", &format!("{} TEXT next", self.spelled(headers.preamble)));
        rules.add("mixed", &format!("preamble? calls | {} TEXT", self.spelled(headers.answer)));
        Ok(())
    }

    /// The chat template names the function before the channel, and the model usually names it after the channel.
    fn harmony_call(&self, function: &Function<'_>) -> String {
        let name = function.name;
        let starts =
            [format!("{TO_FUNCTION}{name}{CHANNEL}commentary"), format!("{CHANNEL}commentary{TO_FUNCTION}{name}")];
        let ends = [" json", " <|constrain|>json"];
        let headers = starts.iter().flat_map(|start| ends.map(|end| self.spelled(&[start, end, MESSAGE].concat())));
        format!("({}) %json {}", headers.collect::<Vec<_>>().join(" | "), function.schema())
    }
}
