#!/usr/bin/env python3
"""What `transformers` makes of each chat template in a directory: prompts, and a tool call with the prompt after it.

    python3 -m venv /tmp/hfvenv && /tmp/hfvenv/bin/pip install transformers==5.27.1 jinja2==3.1.6
    /tmp/hfvenv/bin/python tests/goldens/make_templates.py tests/goldens/templates > tests/goldens/templates.json

`node/gateway/tests/gateway/templates.rs` compares the gateway with the result. Where a template does not render tools,
calls or results, the messages are first rewritten as docs/reference/compatibility.md describes.
"""

import json
import re
import sys
from pathlib import Path
from typing import Any

from jinja2 import TemplateError
from tokenizers import Tokenizer, models
from transformers import PreTrainedTokenizerFast

Json = dict[str, Any]

TOKENIZER = PreTrainedTokenizerFast(tokenizer_object=Tokenizer(models.BPE()), bos_token="<s>", eos_token="</s>")
SPECIAL = re.compile(r"<\|\w+\|>|<｜[^｜]+｜>|<\w+_of_turn>|\[/?[A-Z_]{4,}\]|</?s>|<\|\w+>|<\w+\|>|<\|\"\|>")
EMPTY_REASONING = re.compile(r"(<think>\s*</think>\s*|<\|channel>thought\n<channel\|>)$")
TYPES = {"city": "string", "zip": "string", "days": "integer", "hourly": "boolean", "units": "array", "area": "object"}
PROPERTIES = {name: {"type": kind, "description": name.title()} for name, kind in TYPES.items()}
FUNCTION = {"name": "forecast", "description": "Weather & more", "parameters": {"type": "object", "properties": PROPERTIES}}
TOOLS = [{"type": "function", "function": FUNCTION}]
ARGUMENTS = {"city": 'Ulm <"Süd">\nDE', "zip": "89073", "days": 3, "hourly": True, "units": ["°C", 1.5], "area": {"km": None}}
ID, REASONING, RESULT, MARK = "a1b2c3d4e", "Let me look.", "Rain.", "starlingmark"


def say(role: str, content: str) -> Json:
    return {"role": role, "content": content}


def calls(*made: tuple[str, Json]) -> Json:
    listed = [{"type": "function", "id": id_, "function": {"name": "forecast", "arguments": arguments}} for id_, arguments in made]
    return {**say("assistant", ""), "tool_calls": listed}


def result(id_: str, content: str) -> Json:
    return {**say("tool", content), "tool_call_id": id_}


QUESTION, CALL = say("user", "Weather?"), calls((ID, ARGUMENTS))
CONVERSATIONS = {
    "question": [QUESTION],
    "dialogue": [say("system", "Be brief."), say("user", "Hi"), say("assistant", "Hello."), QUESTION],
    "call": [QUESTION, CALL, result(ID, RESULT)],
    "two calls": [
        QUESTION, calls((ID, {"city": "Ulm"}), ("f5g6h7i8j", {"days": 2})), result(ID, RESULT), result("f5g6h7i8j", "Sun."),
        say("assistant", "Mixed."), say("user", "Thanks"),
    ],
}


class Template:
    def __init__(self, source: str) -> None:
        self.source = source
        self.shows_tools = self.shows("forecast", [QUESTION], TOOLS)
        self.shows_system = self.shows(MARK, [say("system", MARK), QUESTION], None)
        self.shows_calls = self.shows("89073", [QUESTION, CALL], None)

    def apply(self, messages: list[Json], tools: list[Json] | None, prompt: bool = True, **variables: bool) -> str:
        try:
            return TOKENIZER.apply_chat_template(
                messages, tools=tools, chat_template=self.source, tokenize=False, add_generation_prompt=prompt, **variables)
        except TypeError:
            if tools is not None:
                raise
            # A template that is meant for tool use only iterates over `tools` unchecked.
            return self.apply(messages, [], prompt, **variables)

    def shows(self, text: str, messages: list[Json], tools: list[Json] | None) -> bool:
        try:
            return text in self.apply(messages, tools)
        except TemplateError:
            return False

    def as_text(self, message: Json) -> str:
        """The calls of a message as the node writes them."""
        functions = [call["function"] for call in message["tool_calls"]]
        if self.shows_calls:
            return "; ".join(json.dumps({"name": f["name"], "parameters": f["arguments"]}, ensure_ascii=False) for f in functions)
        if "<tool_call>" in self.source:
            return "\n".join(f"<tool_call>\n{json.dumps(f, ensure_ascii=False)}\n</tool_call>" for f in functions)
        return json.dumps(functions[0] if len(functions) == 1 else functions, ensure_ascii=False)

    def rewritten(self, messages: list[Json], tools: bool) -> list[Json]:
        out: list[Json] = []
        for message in map(dict, messages):
            if "tool_calls" in message and not self.shows("forecast", [QUESTION, message], None):
                message["content"] = self.as_text(message)
                del message["tool_calls"]
            if message["role"] == "tool" and not self.shows_tools:
                message = say("user", f"<tool_response>\n{message['content']}\n</tool_response>")
                if out[-1]["role"] == "user":
                    message["content"] = out.pop()["content"] + "\n" + message["content"]
            out.append(message)
        if tools and not self.shows_tools:
            text = (f"You can call these functions:\n{json.dumps(FUNCTION, separators=(',', ':'))}\n"
                    'To call one, answer only with JSON of this form: {"name": "…", "arguments": {…}}. '
                    "To call several, answer with a list of such objects.")
            if not self.shows_system:
                out[0]["content"] = f"{text}\n\n{out[0]['content']}"
            elif out[0]["role"] == "system":
                out[0]["content"] += f"\n\n{text}"
            else:
                out.insert(0, say("system", text))
        return out

    def render(self, messages: list[Json], tools: bool, thinking: bool | None, prompt: bool = True) -> str:
        variables = {} if thinking is None else {"enable_thinking": thinking}
        return self.apply(self.rewritten(messages, tools), TOOLS if tools and self.shows_tools else None, prompt, **variables)

    def closing(self, prompt: str, thinking: bool | None) -> str:
        """What the node appends to turn reasoning off in a template that has no variable for it."""
        if thinking is not False or "enable_thinking" in self.source or "<think>" not in self.source:
            return ""
        return "\n</think>\n\n" if prompt.rstrip().endswith("<think>") else "<think>\n\n</think>\n\n"

    def prompt(self, name: str, tools: bool, thinking: bool | None) -> Json:
        messages = CONVERSATIONS[name]
        text = self.render(messages, tools, thinking)
        return {"conversation": name, "tools": tools, "thinking": thinking, "text": text,
                "rewritten": self.rewritten(messages, tools) != messages, "closing": self.closing(text, thinking)}

    def round_trip(self, thinking: bool | None) -> Json:
        """A completion with a call as the template renders it, and the prompts before and after it."""
        before, frame = self.render([QUESTION, say("assistant", MARK)], True, thinking, False).split(MARK)
        end = SPECIAL.findall(frame)[0]
        called = self.render([QUESTION, CALL], True, thinking, False).removeprefix(before)
        # Gemma 4 stays in its turn, and stops where the results begin.
        end = "<|tool_response>" if called.endswith("<|tool_response>") else end
        call = called.split(end)[0].lstrip()
        first = self.render([QUESTION], True, thinking)
        thinks = "<think>" in self.source and thinking is not False and not EMPTY_REASONING.search(first)
        opening = "" if first.rstrip().endswith("<think>") else "<think>\n"
        thoughts = f"{opening}{REASONING}\n</think>\n\n"
        if "<|channel>" in self.source:
            thinks, thoughts = thinking is True, f"<|channel>thought\n{REASONING}\n<channel|>"

        def after(reasoning: bool) -> str:
            answer = {**CALL, "reasoning_content": REASONING} if reasoning else CALL
            return self.render([QUESTION, answer, result(ID, RESULT)], True, thinking)

        second = after(thinks)
        assert call in second and RESULT in second, second
        # An episode keeps its sampled tokens unless the template changes the earlier prompt or drops the reasoning.
        is_plain = not thinks and second.startswith(first)
        stem = EMPTY_REASONING.sub("", first + self.closing(first, thinking))
        continues = second.startswith(stem) and (is_plain or REASONING in after(True))
        closing = self.closing(second, thinking)
        return {
            "thinking": thinking, "first": first + self.closing(first, thinking), "end": end,
            "completion": thoughts + call if thinks else call, "reasoning": REASONING if thinks else "",
            "second": second + closing, "second_without_reasoning": after(False) + closing,
            "continuation": second.split(call + end)[1] + closing if continues else None,
        }

    def cases(self, every: bool) -> Json:
        modes = [None, True, False] if every or "<think>" in self.source or "enable_thinking" in self.source else [None]
        names = [name for name in CONVERSATIONS if self.shows_system or name != "dialogue"]
        return {
            "specials": sorted({"<s>", "</s>", *SPECIAL.findall(self.source + self.apply([QUESTION], None))}),
            "prompts": [self.prompt(name, tools, thinking) for name in names for tools in (False, True) for thinking in modes],
            "round_trips": [self.round_trip(thinking) for thinking in modes],
        }


def main() -> None:
    """With `--every`, `enable_thinking` also varies for templates that have no reasoning."""
    paths = sorted(Path(sys.argv[1]).glob("*.jinja"))
    templates = {path.name: Template(path.read_text()).cases("--every" in sys.argv) for path in paths}
    made = {"tools": TOOLS, "arguments": ARGUMENTS, "id": ID, "conversations": CONVERSATIONS, "templates": templates}
    print(json.dumps(made, ensure_ascii=False, separators=(",", ":")))


if __name__ == "__main__":
    main()
