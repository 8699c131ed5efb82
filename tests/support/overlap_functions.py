"""Environments, rewards and judges that note each call in a folder, which the column `folder` names."""

import asyncio
import os
import threading
import time
from pathlib import Path
from uuid import uuid4


def note(folder, name):
    (Path(folder) / f"{name}-{uuid4().hex}").touch()


def noted(folder, name):
    return len(list(Path(folder).glob(f"{name}-*")))


class Noting:
    """Replies to `again`, and to `late` once `go` is noted. It takes over 3 s for `slow`, and hangs at `hang`."""

    def reset(self, folder):
        self.folder = folder
        self.calls = ["reset"]

    def step(self, text):
        self.calls.append(text)
        note(self.folder, f"step-{os.getpid()}")
        if text == "hang":
            threading.Event().wait()
        if text == "slow":
            time.sleep(3.1)
            note(self.folder, "slept")
        while text == "late" and not noted(self.folder, "go"):
            time.sleep(0.01)
        return "Go on." if text in ("again", "late") else None

    def get_reward(self):
        note(self.folder, "reward")
        return len(self.calls)


async def of_one(answers, folder):
    note(folder[0], "call")
    return len(set(answers[0]))


async def together(answers, folder):
    """Return only once all 8 calls of a pass run."""
    note(folder[0], "call")
    while noted(folder[0], "call") < 8:
        await asyncio.sleep(0.01)
    return len(set(answers[0]))


async def of_all(answers, folder):
    note(folder[0], "call")
    return [len(answers) * len(set(answer)) for answer in answers]


def plain(answers, folder):
    note(folder[0], "call")
    return [len(answers) * len(set(answer)) for answer in answers]


async def faulty(answers):
    if len(answers) == 1 and answers[0] == "exit":
        os._exit(1)
    if answers[0] == "raise":
        raise KeyError(answers[0])
    return len(answers[0])


def longer(first, second, folder):
    note(folder, "call")
    return "first" if len(first) > len(second) else "second"


async def ranking(completions, folder):
    note(folder, "call")
    return sorted(range(len(completions)), key=completions.__getitem__)


async def blocking(answers, folder):
    """Hold up the event loop at `block`, while any other call awaits."""
    if answers[0] == "block":
        note(folder[0], "begun")
        time.sleep(2.2)
        note(folder[0], "slept")
    while not noted(folder[0], "begun"):
        await asyncio.sleep(0.01)
    return 1
