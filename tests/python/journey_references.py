"""journey_references.py NAME FOLDER: saves a random PEFT adapter of the Hub's model NAME in FOLDER, merges it, and prints
the losses of four AdamW steps on the assistant's tokens of FOLDER/rows.json."""

import json
import pathlib
import sys

import peft
import torch
import transformers as hf

name, folder = sys.argv[1], pathlib.Path(sys.argv[2])
torch.manual_seed(0)
tokenizer = hf.AutoTokenizer.from_pretrained(name)
config = peft.LoraConfig(r=4, lora_alpha=0.5, use_rslora=True, target_modules=["q_proj", "down_proj"], init_lora_weights=False)
adapted = peft.get_peft_model(hf.AutoModelForCausalLM.from_pretrained(name), config)
adapted.save_pretrained(folder / "adapter")
model = adapted.merge_and_unload().requires_grad_()


def tokens(messages, is_prompt):
    return tokenizer.apply_chat_template(messages, add_generation_prompt=is_prompt)["input_ids"]


inputs, labels = [], []
for row in json.loads((folder / "rows.json").read_text()):
    messages = row["messages"]
    inputs.append(torch.tensor(tokens(messages, False)))
    labels.append(torch.full_like(inputs[-1], -100))
    for at in range(1, len(messages), 2):
        answer = slice(len(tokens(messages[:at], True)), len(tokens(messages[: at + 1], False)))
        labels[-1][answer] = inputs[-1][answer]

pad = torch.nn.utils.rnn.pad_sequence
optimizer, losses = torch.optim.AdamW(model.parameters(), lr=1e-3, betas=(0.9, 0.95), weight_decay=0), []
for _ in range(4):
    loss = model(input_ids=pad(inputs, batch_first=True), labels=pad(labels, batch_first=True, padding_value=-100)).loss
    losses.append(loss.item())
    optimizer.zero_grad()
    loss.backward()
    torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
    optimizer.step()
print(json.dumps(losses))
