"""An MCP server on standard input and output. It appends its starts and its shipments to the file in its argument."""

import sys
from pathlib import Path

from mcp.server.mcpserver import MCPServer

server = MCPServer("warehouse")


def note(line: str) -> None:
    with Path(sys.argv[1]).open("a") as ledger:
        print(line, file=ledger)


@server.tool()
def ship(order: int) -> str:
    note(f"shipped {order}")
    return "on its way"


if __name__ == "__main__":
    note("started")
    server.run()
