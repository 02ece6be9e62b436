"""Subscribes over a WebSocket, and resumes at another node after a failure. Needs `pip install websockets`.

    python websocket.py 'tasks.>' http://127.0.0.1:5000 http://127.0.0.1:5001
"""

import itertools
import json
import sys
import time

from websockets.exceptions import WebSocketException
from websockets.sync.client import connect

topic, *nodes = sys.argv[1:] or [">"]
nodes = nodes or ["http://127.0.0.1:5000"]
cursor = ""  # Store the cursor with your results, so that a restarted process can resume.


def handle(event):
    print(json.dumps(event), flush=True)


def listen(node):
    global cursor
    with connect(node.replace("http", "ws", 1) + "/ws") as socket:
        socket.send(json.dumps({"type": "subscribe", "filter": {"topic": topic}, "cursor": cursor}))
        for text in socket:
            message = json.loads(text)
            match message["type"]:
                # A connection that has not subscribed yet gets SEMP events, without a cursor.
                case "event" if "cursor" in message:
                    handle(message["data"])
                case "drain":
                    nodes.extend(node for node in message["nodes"] if node not in nodes)
                case "resumed" if not message["recovered"]:
                    print("no longer kept:", message["gaps"], file=sys.stderr)
                case "error":
                    print(message["message"], file=sys.stderr)
            cursor = message.get("cursor", cursor)


for attempt in itertools.count():
    try:
        listen(nodes[attempt % len(nodes)])
    except (OSError, WebSocketException) as error:
        print(error, file=sys.stderr)
    time.sleep(0.5)
