"""Agents that take work from a node, for tests of workflows."""

import json
import threading

from websockets.exceptions import ConnectionClosed
from websockets.sync.client import connect


class Agent:
    """An agent on `/ws`. `work(task)` gives the result, or an exception with the reason why there is none."""

    def __init__(self, node, name: str, work, capacity: int = 4, usage=None):
        self.name, self.work, self.usage, self.done, self.cancelled = name, work, usage, [], []
        self.socket = connect(f"{node.ws_url}?agent={name}", proxy=None)
        self.socket.send(json.dumps({"type": "work", "max": capacity, "ref": 1}))
        while json.loads(self.socket.recv(timeout=5)).get("ref") != 1:
            pass
        self.thread = threading.Thread(target=self.listen, daemon=True)
        self.thread.start()

    def listen(self):
        try:
            while True:
                message = json.loads(self.socket.recv())
                if message["type"] == "task":
                    threading.Thread(target=self.do, args=(message["data"],), daemon=True).start()
                elif message["type"] == "cancel":
                    self.cancelled.append(message["task"])
        except ConnectionClosed:
            pass

    def do(self, task):
        response = {"task": task["id"], "token": task["token"]}
        try:
            response |= {"type": "complete", "result": self.work(task)} | ({"usage": self.usage} if self.usage else {})
        except Exception as error:
            response |= {"type": "fail", "reason": str(error)}
        self.done.append(task)
        try:
            self.socket.send(json.dumps(response))
        except ConnectionClosed:
            pass

    def close(self):
        self.socket.close()
