"""The packages as a user without Swift installs them, and the files for Prometheus, Grafana and systemd."""

import json
import os
import re
import shutil
import signal
import subprocess
import sys
import tarfile

import pytest
import requests
import yaml

from programs import pages
from support.cluster import LOOPBACK, ROOT, SUITE, clean_environment, free_ports, hypha_binary, poll
from support.packages import FAST_COMPRESSION, build

MONITORING = ROOT / "Packaging" / "monitoring"

# The commands of docs/guides/install.md. test_docs.py checks that the page shows them exactly as they are here.
BUILD = "bash Packaging/build.sh"
UNPACK_AND_START = """mkdir hypha && tar xf hypha-*.tar.xz -C hypha --strip-components 1
hypha/hypha cluster"""

INSTALL_WHEEL = """python3 -m venv .venv
. .venv/bin/activate
pip install hypha_cluster-*.whl pytest"""


def run(*command, **options) -> subprocess.CompletedProcess:
    if not shutil.which(str(command[0])):
        pytest.skip(f"{command[0]} is missing")
    return subprocess.run([str(word) for word in command], capture_output=True, text=True, timeout=300,
                          **{"env": clean_environment(), **options})


def passed(*command, **options) -> str:
    done = run(*command, **options)
    assert done.returncode == 0, f"{command} exited with {done.returncode}:\n{done.stdout}\n{done.stderr}"
    return done.stdout


@pytest.fixture(scope="module")
def packages(tmp_path_factory):
    """The folder with all packages. Their tests are slow, so they are `soak` tests."""
    made = tmp_path_factory.mktemp("packages")
    passed(*BUILD.split(), "--binary", hypha_binary(), made, cwd=ROOT, env=clean_environment(**FAST_COMPRESSION))
    return made


@pytest.fixture(scope="module")
def installed(packages, tmp_path_factory):
    """The files of the Debian package, as they are installed."""
    root = tmp_path_factory.mktemp("installed")
    passed("dpkg-deb", "-x", next(packages.glob("*.deb")), root)
    return root


@pytest.mark.soak
def test_the_debian_package_has_no_errors(packages):
    assert "E:" not in passed("lintian", "--allow-root", next(packages.glob("*.deb")))


@pytest.mark.soak
def test_the_package_declares_all_dependencies_of_the_binary(packages, installed):
    program = installed / "usr" / "bin" / "hypha"
    libraries = set(re.findall(r"^\s*(\S+\.so\S*)", passed("ldd", program), re.M))
    assert all(re.match(r"linux-vdso|lib(c|m|stdc\+\+|gcc_s)\.so|/lib64/ld-linux|/lib/ld-linux", name)
               for name in libraries), libraries
    needs = passed("dpkg-deb", "--field", next(packages.glob("*.deb")), "Depends")
    assert needs.strip() == "libc6 (>= 2.35), libstdc++6 (>= 11), libgcc-s1, libssl3, passwd"
    newest = max(tuple(map(int, version.split("."))) for version in
                 re.findall(r"GLIBC_([\d.]+)", passed("objdump", "-T", program)))
    assert newest <= (2, 35)


@pytest.mark.soak
def test_the_archive_runs_as_the_guide_says(packages):
    with tarfile.open(next(packages.glob("*.tar.xz"))) as archive:
        assert all(member.uid == member.gid == 0 for member in archive)
    unpack, start = UNPACK_AND_START.splitlines()
    subprocess.run(unpack, shell=True, cwd=packages, check=True)
    http, gossip = free_ports(3), free_ports(3)
    with subprocess.Popen([*start.split(), "--http-port", str(http), "--gossip-port", str(gossip)], cwd=packages,
                          stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True,
                          env={"PATH": "/nowhere"}) as cluster:
        assert f"browser: http://127.0.0.1:{http}/" in cluster.stdout.readline()
        assert "<title>Hypha" in requests.get(f"http://127.0.0.1:{http}/", timeout=5).text
        cluster.send_signal(signal.SIGINT)
    assert cluster.returncode == 0


@pytest.mark.soak
def test_the_wheel_is_enough_for_the_tutorial(packages):
    passed("bash", "-ec", INSTALL_WHEEL, cwd=packages, env=clean_environment(PATH="/usr/bin:/bin"))
    if problem := pages.sandbox_problem():
        pytest.skip(problem)
    environment = clean_environment(PATH="/usr/bin:/usr/sbin:/bin", HYPHA_BIN=str(packages / ".venv/bin/hypha"))
    passed(sys.executable, "-m", "programs.pages", ROOT / "docs/tutorials/refund-desk.md", cwd=SUITE, env=environment)


@pytest.mark.soak
def test_systemd_accepts_the_unit_and_rates_it_as_sandboxed(installed, tmp_path):
    unit = tmp_path / "hypha.service"
    unit.write_text((installed / "lib/systemd/system/hypha.service").read_text()
                    .replace("/usr/bin/hypha", str(installed / "usr/bin/hypha")))
    checked = run("systemd-analyze", "verify", "--man=no", unit)
    assert checked.returncode == 0 and "hypha" not in checked.stderr, checked.stderr
    exposure = re.search(r"exposure level for hypha.service: ([\d.]+)",
                         passed("systemd-analyze", "security", "--offline=true", unit))
    assert float(exposure[1]) <= 1.5


def test_systemd_accepts_the_unit_for_workers(tmp_path):
    unit = tmp_path / "hypha-run.service"
    unit.write_text((ROOT / "Packaging" / unit.name).read_text().replace("/opt/hypha/bin/hypha", hypha_binary()))
    checked = run("systemd-analyze", "verify", "--man=no", unit)
    assert checked.returncode == 0 and "hypha" not in checked.stderr, checked.stderr


@pytest.mark.soak
def test_the_packaged_config_file_is_valid(installed):
    text = (installed / "etc/hypha/hypha.conf").read_text()
    names = set(re.findall(r"^#?([a-z-]+) = ", text, re.M))
    assert names >= {"http", "lan", "join", "cluster-size"}
    shown = passed(hypha_binary(), "serve", "--help")
    assert all(f"--{name} " in shown for name in names), names


@pytest.mark.parametrize("name, settings", [
    ("hypha.service", ["--config /etc/hypha/hypha.conf", "MemoryMax=4G", "AF_NETLINK"]),
    ("hypha-run.service", ["MemoryMax=4G"]),
    ("hypha.conf", ["lan = true", "cluster-size = 3", "log-bytes = 256MiB", "documents-bytes = 256MiB"]),
    ("image/Dockerfile", ["--lan", "HYPHA_CLUSTER_SIZE=3", "HYPHA_LOG_BYTES=256MiB", "HYPHA_DOCUMENTS_BYTES=256MiB"]),
    ("image/compose.yaml", ["HYPHA_KEY: ${HYPHA_KEY:?", "HYPHA_CLUSTER_SIZE", "mem_limit: 4g"]),
    ("image/kubernetes.yaml", ["HYPHA_KEY_FILE", "HYPHA_CLUSTER_SIZE", "limits: {memory: 4Gi}"]),
])
def test_a_shipped_file_is_safe_to_copy(name, settings):
    text = (ROOT / "Packaging" / name).read_text()
    assert "insecure" not in text.lower() and "hyk1_" not in text
    assert [setting for setting in settings if setting not in re.sub("#.*", "", text)] == []


# Versions


def program_of_version(version: str, folder):
    """A program that only prints a version."""
    passed("clang", "-x", "c", "-o", folder / version, "-", input=f'int puts(const char *); int main() {{ puts("hypha {version}"); }}')
    return folder / version


def test_a_development_version_sorts_between_its_neighbours(tmp_path):
    versions = [passed("dpkg-deb", "--field", build("deb", program_of_version(version, tmp_path), tmp_path / f"{version}.d"), "Version").strip()
                for version in ["1.9.0", "1.10.0-dev", "1.10.0"]]
    for older, newer in zip(versions, versions[1:]):
        passed("dpkg", "--compare-versions", older, "lt", newer)


def test_the_build_script_refuses_a_wrong_binary(tmp_path):
    for binary, error in [("missing", "not an executable file"), ("/bin/true", "not a build of hypha"),
                          (program_of_version("0.0.1", tmp_path).name, "the program is 0.0.1, but the SDK is")]:
        done = run("bash", ROOT / "Packaging/build.sh", "--binary", binary, "out", cwd=tmp_path)
        assert done.returncode == 2 and error in done.stderr and not (tmp_path / "out").exists(), done.stderr


def test_each_version_in_the_changelog_has_release_notes():
    script = ROOT / "Packaging/release-notes.sh"
    versions = re.findall(r"^## (\d\S*)", (ROOT / "CHANGELOG.md").read_text(), re.M)
    current = passed(hypha_binary(), "--version").split()[1]
    assert current.endswith("-dev") or current == versions[0]
    for version in versions:
        assert re.findall(r"^#.*", passed("bash", script, version), re.M) == ["### Breaking changes"], version
    assert run("bash", script, "0.0.0").returncode == 1


# Prometheus and Grafana


def expressions() -> list[str]:
    """The queries of the dashboard's panels, with Grafana's variables substituted."""
    panels = json.loads((MONITORING / "dashboard.json").read_text())["panels"]
    return [target["expr"].replace("$job", "hypha").replace("$__rate_interval", "5s")
            for panel in panels for target in panel.get("targets", [])]


def test_prometheus_accepts_the_alerts_and_each_fires_when_it_should():
    passed("promtool", "check", "rules", MONITORING / "alerts.yml")
    passed("promtool", "test", "rules", MONITORING / "alerts.test.yml")


def test_alerts_and_dashboard_use_only_existing_metrics():
    rules = yaml.safe_load((MONITORING / "alerts.yml").read_text())["groups"][0]["rules"]
    asked = set(re.findall(r"hypha_\w+", " ".join([rule["expr"] for rule in rules] + expressions())))
    known = set(re.findall(r"`(hypha_\w+)`", (ROOT / "docs/reference/metrics.md").read_text()))
    assert {name.removesuffix("_bucket") for name in asked} <= known
    tried = (MONITORING / "alerts.test.yml").read_text()
    page = (ROOT / "docs/operations/troubleshooting.md").read_text()
    for rule in rules:
        assert f'alertname="{rule["alert"]}"' in tried and f"`{rule['alert']}`" in page, rule["alert"]


def test_a_prometheus_shows_a_working_cluster(make_cluster, tmp_path):
    if not shutil.which("prometheus"):
        pytest.skip("Prometheus is missing: apt-get install prometheus")
    cluster = make_cluster(3).start()
    port = free_ports(1)
    scrape = {"job_name": "hypha", "static_configs": [{"targets": [f"{node.host}:{node.http}" for node in cluster]}]}
    (tmp_path / "prometheus.yml").write_text(yaml.safe_dump({
        "global": {"scrape_interval": "1s", "evaluation_interval": "1s"},
        "rule_files": [str(MONITORING / "alerts.yml")], "scrape_configs": [scrape]}))
    url = f"http://{LOOPBACK}:{port}/api/v1"

    def asked(expression: str) -> list:
        reply = requests.get(f"{url}/query", params={"query": expression}, timeout=5).json()
        assert reply["status"] == "success", reply
        return reply["data"]["result"]

    with open(tmp_path / "prometheus.log", "wb") as log:
        server = subprocess.Popen(
            ["prometheus", f"--config.file={tmp_path}/prometheus.yml", f"--storage.tsdb.path={tmp_path}/data",
             f"--web.listen-address={LOOPBACK}:{port}"], stdout=log, stderr=log, env=dict(os.environ))
    try:
        def works():
            for node in cluster:
                node.emit({"topic": "a", "type": "b", "source": "c", "data": 1})
            return len(asked('rate(hypha_events_accepted_total[5s]) > 0')) == 3
        poll(works, 30, "three nodes are scraped", every=0.2)
        # These nodes have no disk, no queue group and no rejected requests, so those panels are empty.
        silent = [text for text in expressions() if not asked(text) and not re.search("fsync|group|4xx|ack_wait", text)]
        assert not silent
        assert [alert["labels"]["alertname"] for alert in
                requests.get(f"{url}/alerts", timeout=5).json()["data"]["alerts"] if alert["state"] == "firing"] == []
    finally:
        server.terminate()
        server.wait(20)
