"""Subscribes over Server-Sent Events, and resumes at another node after a failure. Needs `pip install requests`.

    python stream.py 'tasks.>' http://127.0.0.1:5000 http://127.0.0.1:5001
"""

import itertools
import json
import sys
import time

import requests

topic, *nodes = sys.argv[1:] or [">"]
nodes = nodes or ["http://127.0.0.1:5000"]
cursor = ""  # Store the cursor with your results, so that a restarted process can resume.


def handle(event):
    print(json.dumps(event), flush=True)


def listen(node):
    global cursor
    query = {"topic": topic, "cursor": cursor}
    # The node sends a heartbeat at least every 15 s, so a read timeout means that it is unreachable.
    with requests.get(f"{node}/api/stream", params=query, stream=True, timeout=(5, 40)) as response:
        response.raise_for_status()
        fields = {}
        for line in response.iter_lines(chunk_size=None):
            name, _, value = line.decode().partition(": ")
            if line and name:
                fields[name] = value
            if line:
                continue
            data = json.loads(fields.get("data", "{}"))
            match fields.get("event"):
                case "message":
                    handle(data)
                case "drain":
                    nodes.extend(node for node in data["nodes"] if node not in nodes)
                case "resumed" if not data["recovered"]:
                    print("no longer kept:", data["gaps"], file=sys.stderr)
            cursor = fields.get("id") or data.get("cursor") or cursor
            fields = {}


for attempt in itertools.count():
    try:
        listen(nodes[attempt % len(nodes)])
    except requests.RequestException as error:
        print(error, file=sys.stderr)
    time.sleep(0.5)
