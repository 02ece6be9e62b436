"""Adds the `hypha` binary to the wheel if HYPHA_WHEEL_BINARY names it. Packaging/build.sh sets that variable."""

import os
import platform
import re
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface


class BinaryHook(BuildHookInterface):  # type: ignore[type-arg]
    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        binary = os.environ.get("HYPHA_WHEEL_BINARY")
        if not binary:
            return
        # The tag names the oldest glibc that has all symbols of the binary (PEP 600).
        glibc = max(int(minor) for minor in re.findall(rb"\0GLIBC_2\.(\d+)", Path(binary).read_bytes()))
        build_data["tag"] = f"py3-none-manylinux_2_{glibc}_{platform.machine()}"
        build_data["pure_python"] = False
        build_data["shared_scripts"] = {binary: "hypha"}
