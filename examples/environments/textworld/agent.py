"""An adventure of TextWorld: the model chooses among the commands that are possible. The reward is the share of the score."""

import json
import os
import pathlib
import tempfile

import starling
import textworld

SEEN = textworld.EnvInfos(admissible_commands=True, objective=True, description=True, max_score=True)


def adventure(task):
    """The game's file, made once on this machine: that takes seconds."""
    made = pathlib.Path(os.environ.get("STARLING_GAMES", tempfile.gettempdir()), f"{task['id']}.z8")
    if not made.exists():
        options = textworld.GameOptions()
        options.seeds = task["seed"]
        options.nb_rooms, options.nb_objects = task["rooms"], task["objects"]
        options.quest_length = options.chaining.max_depth = task["quest"]
        with tempfile.TemporaryDirectory(dir=made.parent) as folder:
            options.path = os.path.join(folder, made.name)
            textworld.make(options)
            for part in os.listdir(folder):  # the story beside the game; the game last, as it is looked for
                if part != made.name:
                    os.replace(os.path.join(folder, part), made.parent / part)
            os.replace(options.path, made)
    return str(made)


def turns_max(task: dict) -> int:
    """More turns would let a policy win by trying one command after another."""
    return 2 * task["quest"] - 1


def solve(episode):
    game = textworld.start(adventure(episode.task), SEEN)
    state = game.reset()
    messages, score, done = [], 0, False
    text = f"{state['objective']}\n{state['description']}"
    for _ in range(turns_max(episode.task)):
        commands = state["admissible_commands"]
        messages.append({"role": "user", "content": f"{text.strip()}\nCommands: {', '.join(commands)}"})
        schema = {"type": "object", "properties": {"command": {"enum": commands}}, "required": ["command"], "additionalProperties": False}
        choice = {"type": "json_schema", "json_schema": {"name": "choice", "strict": True, "schema": schema}}
        answer = episode.chat(messages, response_format=choice)
        messages.append(answer)
        try:
            command = json.loads(answer["content"])["command"]
        except ValueError:
            break  # cut off by the job's max_tokens
        state, score, done = game.step(command)
        if done:
            break
        text = state["feedback"]
    game.close()
    return score / state["max_score"], {"turns": len(messages) // 2}


if __name__ == "__main__":
    starling.run(solve)
