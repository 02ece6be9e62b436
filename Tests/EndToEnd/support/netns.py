"""Test hosts as network namespaces, created and removed with `ip`. Requires root and iproute2.

Each host has two interfaces: one on the peer network and one on the client network. Both bridges are in a separate
namespace, the hub, in which the test's threads run. A host can therefore be cut off from its peers while its clients
stay connected, and the machine's own network is not affected. The addresses are those that RFC 2544 reserves for tests,
and no packet can leave the hub.

To inject packet loss and delay, `SwitchedHosts` replaces the peer bridge with the switch in switch.py.
"""

import contextlib
import ctypes
import fcntl
import itertools
import os
import shutil
import socket
import struct
import subprocess

import pytest

CLONE_NEWNET = 0x4000_0000
# <linux/sockios.h> and <linux/ethtool.h>
SIOCETHTOOL = 0x8946
ETHTOOL_STXCSUM = 0x17

_made = itertools.count()


def unavailable() -> str | None:
    """The reason why network namespaces cannot be used here, or None if they can."""
    if os.geteuid() != 0:
        return "network namespaces need root"
    if not shutil.which("ip"):
        return "`ip` is missing: install iproute2"
    name = f"hy{os.getpid()}probe"
    tried = subprocess.run(["ip", "netns", "add", name], capture_output=True, text=True)
    if tried.returncode:
        return f"`ip netns add` is not permitted: {tried.stderr.strip()}"
    subprocess.run(["ip", "netns", "del", name], check=True)
    return None


def require():
    """Skips the test if namespaces are unavailable. With HYPHA_REQUIRE_NAMESPACES, fails it instead."""
    if reason := unavailable():
        assert not os.environ.get("HYPHA_REQUIRE_NAMESPACES"), reason
        pytest.skip(reason)


def ip(*words: str):
    done = subprocess.run(["ip", *words], capture_output=True, text=True)
    assert done.returncode == 0, f"ip {' '.join(words)}: {done.stderr.strip()}"


@contextlib.contextmanager
def inside(name: str):
    """Moves the calling thread into a namespace: its sockets, new threads and child processes are there."""
    libc = ctypes.CDLL(None, use_errno=True)

    def enter(path):
        with open(path) as namespace:
            if libc.setns(namespace.fileno(), CLONE_NEWNET):
                raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()), path)

    home = os.open("/proc/thread-self/ns/net", os.O_RDONLY)
    try:
        enter(f"/run/netns/{name}")
        yield
    finally:
        enter(f"/proc/self/fd/{home}")
        os.close(home)


class Hosts:
    """`count` hosts; host i is 198.18.0.(i + 1) to its peers and 198.19.0.(i + 1) to its clients."""

    bridges = ("peers", "clients")

    def __init__(self, count: int):
        prefix = f"hy{os.getpid()}x{next(_made)}"
        self.hub, self.names = f"{prefix}hub", [f"{prefix}n{i + 1}" for i in range(count)]
        self.peer_addresses = [f"198.18.0.{i + 1}" for i in range(count)]
        self.client_addresses = [f"198.19.0.{i + 1}" for i in range(count)]

    def __enter__(self):
        try:
            ip("netns", "add", self.hub)
            ip("-n", self.hub, "link", "set", "lo", "up")
            for bridge in self.bridges:
                ip("-n", self.hub, "link", "add", bridge, "type", "bridge")
                ip("-n", self.hub, "link", "set", bridge, "up")
            ip("-n", self.hub, "addr", "add", "198.19.0.254/24", "dev", "clients")
            for index, name in enumerate(self.names):
                ip("netns", "add", name)
                ip("-n", name, "link", "set", "lo", "up")
                self.card(index, "clients", self.client_addresses[index])
                self.card(index, "peers", self.peer_addresses[index])
        except BaseException:
            self.remove()
            raise
        return self

    def card(self, index: int, bridge: str, address: str):
        """Connects a host to the hub with a veth pair. The host's interface is named after the network."""
        name, port = self.names[index], f"{bridge}{index + 1}"
        ip("-n", self.hub, "link", "add", port, "type", "veth", "peer", "name", bridge, "netns", name)
        ip("-n", self.hub, "link", "set", port, *(("master", bridge) if bridge in self.bridges else ()), "up")
        ip("-n", name, "addr", "add", f"{address}/24", "dev", bridge)
        ip("-n", name, "link", "set", bridge, "up")

    def cut(self, index: int):
        """Disconnects a host from its peers. Its clients stay connected."""
        ip("-n", self.hub, "link", "set", f"peers{index + 1}", "down")

    def join(self, index: int):
        ip("-n", self.hub, "link", "set", f"peers{index + 1}", "up")

    def split(self, *indexes: int):
        """Moves hosts to a network of their own, in which they reach only each other."""
        ip("-n", self.hub, "link", "add", "island", "type", "bridge")
        ip("-n", self.hub, "link", "set", "island", "up")
        for index in indexes:
            ip("-n", self.hub, "link", "set", f"peers{index + 1}", "master", "island")

    def unite(self):
        """Undoes `split`."""
        for index in range(len(self.names)):
            ip("-n", self.hub, "link", "set", f"peers{index + 1}", "master", "peers")
        ip("-n", self.hub, "link", "del", "island")

    def on(self, index: int) -> tuple[str, ...]:
        """The prefix that runs a command on a host."""
        return ("ip", "netns", "exec", self.names[index])

    def inside_hub(self):
        """Moves the calling thread into the namespace of the clients."""
        return inside(self.hub)

    def remove(self):
        for name in [*self.names, self.hub]:
            subprocess.run(["ip", "netns", "del", name], capture_output=True)

    def __exit__(self, *_):
        self.remove()


class SwitchedHosts(Hosts):
    """Hosts whose peer network is a `Switch`. Host i has the MAC address `hardware_address(i)`.

    ARP entries are static, so cutting one direction does not break address resolution in the other. Checksum and
    segmentation offloading are off, so the switch sees frames as they would be on a physical link.
    """

    bridges = ("clients",)

    @property
    def ports(self) -> list[str]:
        return [f"peers{index + 1}" for index in range(len(self.names))]

    def card(self, index: int, bridge: str, address: str):
        super().card(index, bridge, address)
        if bridge in self.bridges:
            return
        name = self.names[index]
        ip("-n", name, "link", "set", bridge, "address", hardware_address(index))
        for other, theirs in enumerate(self.peer_addresses):
            if other != index:
                ip("-n", name, "neigh", "add", theirs, "lladdr", hardware_address(other), "dev", bridge,
                   "nud", "permanent")
        with inside(name):
            send_whole_frames(bridge)


def hardware_address(index: int) -> str:
    """A locally administered Ethernet address, whose last byte is the host's number."""
    return f"02:00:00:00:00:{index + 1:02x}"


def send_whole_frames(card: str):
    """Turns checksum offloading off, and with it segmentation offloading (`ethtool -K CARD tx off`)."""
    value = ctypes.create_string_buffer(struct.pack("II", ETHTOOL_STXCSUM, 0))
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as any_socket:
        fcntl.ioctl(any_socket, SIOCETHTOOL, struct.pack("16sP", card.encode(), ctypes.addressof(value)))
