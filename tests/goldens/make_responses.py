#!/usr/bin/env python3
"""What `transformers` 5.27 parses with response templates: `python tests/goldens/make_responses.py > tests/goldens/responses.json`."""

import json

from transformers.utils.chat_parsing import parse_response

NAMED = {"open_pattern": r"<call (?P<name>\w+)>", "close": "</call>", "repeats": True}
NAMED["transform"] = {"function": {"name": "{name}", "arguments": "{content}"}}
LISTED = {"open": ["<calls>", "<calls>:"], "close": "</calls>", "transform_each": True}
LISTED["transform"] = {"function": {"name": "{name}", "arguments": "{arguments}"}}
TAG = r"<(?P<key>\w+) ?(?P<type>\w+)?>(?P<value>.*?)</>"
BY_TYPE = {"group": "type", "parsers": {name: {"name": name} for name in ("int", "float", "bool", "text")}}
LENIENT = {"name": "json", "args": {"allow_non_json": True}}
CASES = [
    (NAMED, "json", {}, ['<plan> a\nb </plan> Now. <call f>{"x": [1, "é"]}</call><call g>{}</call>', "Text.", "<call f>{</call>"]),
    (NAMED, "json", {"unquoted_keys": True, "string_delims": [["«", "»"]]}, ['<call f>{a: «x"\n,b:», c:{d:"e,f:", g:true}}</call>']),
    (NAMED, "xml-inline", {"tag_pattern": TAG, "value_parser_by": BY_TYPE},
     ["<call f><a> 1 </><b int> 2</><c float>0.5</><d bool>True</><e text> x </></call>", "<call f><b int>x</></call>"]),
    (NAMED, "xml-inline", {"tag_pattern": TAG, "value_parser": LENIENT, "merge_duplicates": True},
     ["<call f><a>[1]</><a> b </><a>2</></call>"]),
    (NAMED, "kv-lines", {"kv_sep": "=", "value_parser": LENIENT}, ["<call f>\n a = 1\nnothing\nb=x=y\n</call>"]),
    (LISTED, "json", {}, ['<calls>:[{"name": "f", "arguments": {}}, {"name": "g", "arguments": {"a": null}}]</calls>']),
    (LISTED, "python-call-list", {},
     [r"<calls>[a.b(c='\'\n\u00e9', d=[None, {'e': True}], f=-1.5), g()]</calls>", "<calls>[f(1)]</calls>",
      *(f"<calls>[f({arguments})]</calls>" for arguments in [
          "a=1,", "a=[1,]", "a='it's'", "a=(1, 2)", "a=.5", "a=01", "a=1, a=2", "a={'b': 1, 'b': 2}", "a={1: 2}", "a='b\nc'", r"a='\d'",
          r"a='\x41'", "a='b' 'c'", "a=9007199254740992", "a=1e999", r"a='\ud83d'", "a-=1",
          "a = -9007199254740991 , b-c=2E+1, d=null, e='\t\"', " + r"f='\/\ud83d\ude00'"]),
      "<calls>f(a=1)</calls>", "<calls>[f(),]</calls>"]),
    ({**NAMED, "open": "<call>", "open_pattern": None, "close": None, "close_pattern": r"(?<=\})@(?P<name>\w+)<end>"}, "json", {},
     ['<call>{"a": "@b"}@f']),
]


def case(calls, content, arguments, prompt_end, completion):
    calls = {key: value for key, value in calls.items() if value is not None}
    fields = {"thinking": {"open": "<plan>", "close": "</plan>", "repeats": True, "join": "|"}, "content": {"close": "<end>"}}
    template = {"start_anchor": "<model>", "fields": {**fields, "tool_calls": {**calls, "content": content, "content_args": arguments}}}
    try:
        message = parse_response(completion + "<end>", template, prefix=prompt_end)
        parsed = {"reasoning": message.get("thinking", ""), "content": message.get("content", "")}
        parsed["calls"] = [call["function"] for call in message.get("tool_calls", ())]
    except ValueError:
        parsed = None
    return {"template": template, "response": {"prompt_end": prompt_end, "completion": completion, "stop_token": "<end>"}, "parsed": parsed}


cases = [case(*field, "<model>", completion) for *field, completions in CASES for completion in completions]
cases.append(case(NAMED, "json", {}, "<model>earlier<end><model><plan>", "a</plan><plan>b</plan>c"))
print("[\n" + ",\n".join(json.dumps(it, ensure_ascii=False) for it in cases) + "\n]")
