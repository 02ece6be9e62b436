"""Requests to the MCP and A2A adapters over plain HTTP."""

import requests

MODERN = "2026-07-28"


def rpc(node, path: str, method: str, params: dict, headers: dict) -> requests.Response:
    with requests.Session() as session:
        session.trust_env = False
        body = {"jsonrpc": "2.0", "id": 1, "method": method, "params": params}
        return session.post(node.url + path, json=body, timeout=20, headers={"Accept": "application/json, text/event-stream"} | headers)


def mcp(node, method: str, params: dict, headers: dict, query="") -> requests.Response:
    about = {"io.modelcontextprotocol/protocolVersion": MODERN, "io.modelcontextprotocol/clientInfo": {"name": "t", "version": "1"},
             "io.modelcontextprotocol/clientCapabilities": {}}
    name = {"Mcp-Name": params["name"]} if "name" in params else {"Mcp-Name": params["uri"]} if "uri" in params else {}
    return rpc(node, "/mcp" + query, method, params | {"_meta": about},
               {"MCP-Protocol-Version": MODERN, "Mcp-Method": method} | name | headers)
