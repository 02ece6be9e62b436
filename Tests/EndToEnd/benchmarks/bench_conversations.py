"""A long conversation in each agent framework: `python -m benchmarks.bench_conversations [TURNS [FRAMEWORK…]]`.

Each of the 500 turns is an execution on three nodes with disks, and every tenth has a new image of 100 kB. The scripted model responds at once,
through the gateway, and checks that it has received the whole history. One more turn runs in a new worker, which has to load that history.
Times are means over the first and the last 20 turns, after one turn of another conversation.
"""

import base64
import random
import statistics
import struct
import sys
import tempfile
import time
import zlib
from pathlib import Path

from hypha_cluster import remote

from benchmarks.measuring import cpu_seconds, resident
from support.desks import FRAMEWORKS, WAIT_S, Desk, texts
from support.provider import Reply, chat

SAMPLE = 20


def noise_png(seed: int, side: int = 316) -> bytes:
    rng = random.Random(seed)
    rows = b"".join(b"\0" + rng.randbytes(side) for _ in range(side))
    chunks = [b"IHDR" + struct.pack(">IIBBBBB", side, side, 8, 0, 0, 0, 0), b"IDAT" + zlib.compress(rows), b"IEND"]
    return b"\x89PNG\r\n\x1a\n" + b"".join(struct.pack(">I", len(chunk) - 4) + chunk + struct.pack(">I", zlib.crc32(chunk)) for chunk in chunks)


def model(request):
    return chat(request.body, Reply("big", "You said: " + texts(request, "user")[-1]))


class Conversation:
    def __init__(self, desk: Desk, id: str):
        self.desk, self.id, self.prompts, self.images = desk, id, [], []

    def turn(self) -> float:
        """Does and checks the next turn, and returns its duration in seconds."""
        number = len(self.prompts) + 1
        text, image = f"This is turn {number}." + " Where is my parcel?" * 10, None if number % 10 else noise_png(number)
        began = time.monotonic()
        execution = self.desk.client.start(remote(agent="chat"), {"conversation": self.id, "text": text, "image": image})
        reply = self.desk.client.result(execution.id, timeout=WAIT_S)
        seconds = time.monotonic() - began

        self.prompts.append(text)
        if image:
            self.images.append("data:image/png;base64," + base64.b64encode(image).decode())
        [request] = self.desk.provider.seen
        self.desk.provider.seen.clear()
        parts = [part for message in request.body["messages"] if isinstance(message["content"], list) for part in message["content"]]
        assert texts(request, "user") == self.prompts, f"the prompts of turn {number}"
        assert [*texts(request, "assistant"), reply] == [f"You said: {prompt}" for prompt in self.prompts], f"the replies of turn {number}"
        assert [part["image_url"]["url"] for part in parts if "image_url" in part] == self.images, f"the images of turn {number}"
        return seconds


def descendants(pid: int) -> list[int]:
    children = [int(child) for file in Path(f"/proc/{pid}/task").glob("*/children") for child in file.read_text().split()]
    return [found for child in children for found in (child, *descendants(child))]


def sizes(desk: Desk, worker: int) -> dict[str, int]:
    return {
        "memory of the worker": resident(worker),
        "memory of the largest node": max(resident(node.pid) for node in desk.nodes),
        "disk of the largest node": max(sum(file.stat().st_blocks * 512 for file in node.data.rglob("*")) for node in desk.nodes),
    }


def measure(desk: Desk, turns: int):
    runner = desk.start_runner(desk.nodes)
    Conversation(desk, "warm-up").turn()
    worker = max(descendants(runner.process.pid), key=cpu_seconds)
    conversation, before = Conversation(desk, "long"), sizes(desk, worker)

    def cpu() -> tuple[float, float]:
        return cpu_seconds(worker), sum(cpu_seconds(node.pid) for node in desk.nodes)

    rows = []
    for _ in range(turns):
        used = cpu()
        rows.append((conversation.turn(), *(now - then for now, then in zip(cpu(), used))))
    print(f"{desk.framework}: {turns} turns, {len(conversation.images)} images")
    for name, column in zip(("time per turn", "CPU of the worker", "CPU of all nodes"), zip(*rows)):
        print(f"  {name:<28}{statistics.mean(column[:SAMPLE]) * 1e3:6.0f} to {statistics.mean(column[-SAMPLE:]) * 1e3:.0f} ms")
    for name, size in sizes(desk, worker).items():
        print(f"  {name:<28}{before[name] / 1e6:6.0f} to {size / 1e6:.0f} MB")
    desk.stop_runners()
    desk.start_runner(desk.nodes[::-1])
    print(f"  {'first turn of a new worker':<28}{conversation.turn() * 1e3:6.0f} ms", flush=True)


if __name__ == "__main__":
    for framework in sys.argv[2:] or FRAMEWORKS:
        with tempfile.TemporaryDirectory() as directory, Desk(Path(directory), framework, "gateway", model, "lan") as desk:
            measure(desk, int(sys.argv[1]) if sys.argv[1:] else 500)
