"""Runs `hypha bridge`, and reads the events that crossed it."""

import signal
import subprocess

from support.cluster import clean_environment, hypha_binary


class Bridge:
    def __init__(self, here, there, *arguments: str, wrap=(), **variables: str):
        self.command = [*wrap, hypha_binary(), "bridge", ",".join(node.url for node in there), "--node", here[0].url, *arguments]
        self.variables = variables
        self.start()

    def start(self):
        self.process = subprocess.Popen(self.command, env=clean_environment(**self.variables), stderr=subprocess.PIPE, text=True)

    def stop(self, how=signal.SIGTERM):
        self.process.send_signal(how)
        return self.process.communicate(timeout=10)[1]


def jobs(node) -> list[str]:
    return [event["id"] for event in node.get("/api/events/topic/jobs.build?limit=100000").json()]
