"""The commands of docs/guides/containers.md, with a real Docker engine on Debian 13.

The machine reaches no registry, so the two base images are assembled from the files of Debian 12. No Kubernetes runs: the
manifest's pods become Docker containers with the same settings, names and probes.
"""

import re
import shlex
import subprocess

import pytest
import yaml

from support import packages
from support.cluster import ROOT, hypha_binary
from support.containers import documented, image, machines

pytestmark = pytest.mark.soak

GUIDE = "guides/containers.md"
LOGGED_IN = 'eval "$(hypha env)"\n'
LIBRARIES = "lib* usr/lib*/ld-* usr/lib/*/{ld-*,lib{c,m,stdc++,gcc_s,ssl,crypto}.so*}"
BASES = {
    "debian:12-slim": LIBRARIES + " bin usr/bin/{sh,dash,mv,mkdir} usr/lib/*/lib{selinux,acl,attr,pcre2-8}.so*",
    "gcr.io/distroless/cc-debian12:nonroot": LIBRARIES,
}


@pytest.fixture(scope="module")
def machine(tmp_path_factory):
    folder = tmp_path_factory.mktemp("docker")
    with machines(image("trixie", "docker.io", "docker-cli", "docker-buildx", "docker-compose"), folder, 1) as [machine]:
        machine.run("sudo usermod -aG docker admin; sudo systemctl start docker")
        for name, files in BASES.items():
            machine.run(f"docker import - {name}", stdin=subprocess.check_output(["bash", "-c", f"tar c {files}"], cwd=image("bookworm")))
        for name in ("Dockerfile", "compose.yaml"):
            machine.copy(ROOT / "Packaging/image" / name, "Packaging/image")
        machine.copy(packages.build("archive", hypha_binary(), folder / "archive"), ".build/packages")
        machine.run("sudo tar xf .build/packages/* -C /usr/bin --strip-components 1 --wildcards '*/hypha'")
        machine.run(documented(GUIDE, "docker build"))
        yield machine


@pytest.fixture(autouse=True)
def remove_containers(machine):
    yield
    print(machine.run("rm -rf .config/hypha; for id in $(docker ps -aq); do docker logs -n 15 $id 2>&1; docker rm -f $id; done"))


def test_one_container_keeps_its_key_and_its_data(machine):
    machine.run(documented(GUIDE, "docker run"))
    assert "1 of 1 reachable" in machine.run(documented(GUIDE, "hypha init"))
    assert machine.run("curl -sk -o /dev/null -w '%{http_code}' https://localhost:5443/api/events") == "401"
    machine.run(LOGGED_IN + "hypha event publish jobs kept --agent ada; docker rm -f hypha")
    machine.run(documented(GUIDE, "docker run"))
    machine.until(LOGGED_IN + "hypha events | grep kept")


def test_compose_survives_a_rotation_the_loss_of_volumes_and_a_new_image(machine):
    here = "cd Packaging/image\n"
    assert b"hypha key new" in machine.execute(here + "docker compose up --wait").stderr
    assert "3 of 3 reachable" in machine.run(documented(GUIDE, "test -e .env"))
    old = machine.run(here + "cut -d = -f 2 .env")
    machine.run(LOGGED_IN + "hypha event publish jobs kept --agent ada; hypha key rotate")
    machine.until(here + f"docker compose exec -T -e HYPHA_KEY= hypha-1 hypha key show | grep -vF {old}")
    machine.run(here + documented(GUIDE, "key=$(docker"))
    machine.run(LOGGED_IN + here + """
        docker compose exec -T hypha-1 hypha key drop "$(hypha key list --json | jq -rs last.id)"
        docker compose down
        docker volume rm hypha_data-1""")
    machine.run(documented(GUIDE, "test -e .env"))
    machine.until(LOGGED_IN + "hypha events | grep kept")

    machine.run(LOGGED_IN + "hypha agent register ada; hypha chat create lab --agent ada; hypha chat say lab sealed --agent ada")
    machine.run(here + documented(GUIDE, "data backup"))
    assert machine.run(here + "stat -c %a hypha-keys.backup") == "600"
    machine.run(here + "docker compose down --volumes; rm .env; sudo chown -R root /var/backups/hypha")
    machine.run(here + documented(GUIDE, "data restore"))
    before = set(machine.run("docker ps -q").split())
    machine.run(documented(GUIDE, "docker build").replace("docker build", "docker build --label next"))
    assert "finished" in machine.run(here + documented(GUIDE, "hypha-1 hypha upgrade"))
    assert before.isdisjoint(machine.run("docker ps -q").split())
    machine.until(LOGGED_IN + "hypha members | grep '3 of 3'; hypha events | grep kept; hypha chat read lab --agent ada | grep sealed")


def with_docker(command: str) -> str:
    return command.replace("kubectl", "docker").replace(" -- ", " ")


def run_job(machine, name: str):
    _, job = yaml.safe_load_all((ROOT / f"Packaging/image/kubernetes-{name}.yaml").read_text())
    pod = job["spec"]["template"]["spec"]
    [container], security, folders = pod["containers"], pod["securityContext"], {"key": "~/secret"}
    for volume in pod["volumes"]:
        if claim := volume.get("persistentVolumeClaim"):
            folder = folders[volume["name"]] = "/srv/" + claim["claimName"].removeprefix("data-")
            machine.run(f"sudo install -d -m 2775 -g {security['fsGroup']} {folder} {folder}/lost+found")
    mounts = " ".join(f"-v {folders[mount['name']]}:{mount['mountPath']}" for mount in container["volumeMounts"])
    machine.run(f"docker run --rm --read-only --cap-drop ALL --user {security['runAsUser']}:{security['fsGroup']} "
                f"{mounts} hypha {shlex.join(container['args'])}")


def test_the_pods_of_the_manifest_survive_new_addresses_an_outdated_secret_and_the_loss_of_volumes(machine):
    service, _, _, pods = yaml.safe_load_all((ROOT / "Packaging/image/kubernetes.yaml").read_text())
    pod = pods["spec"]["template"]["spec"]
    [container], security = pod["containers"], pod["securityContext"]
    mounts = {mount["name"]: mount["mountPath"] for mount in container["volumeMounts"]}
    ports = {port["name"]: port["containerPort"] for port in container["ports"]}
    ready, headless = container["readinessProbe"]["httpGet"], pods["spec"]["serviceName"]
    show_key = "docker exec hypha-0 hypha key show --key-file /data/keys"
    machine.run("docker network create --subnet 10.1.0.0/16 pods; mkdir secret; hypha key new >secret/key")

    for generation in (1, 2, 3):
        addresses = {f"hypha-{index}": f"10.1.{generation}.{index + 1}" for index in range(pods["spec"]["replicas"])}
        for name, address in addresses.items():
            fields, variables = {"metadata.name": name, "metadata.namespace": "agents"}, {}
            for entry in container["env"]:
                value = entry.get("value") or fields[entry["valueFrom"]["fieldRef"]["fieldPath"]]
                variables[entry["name"]] = re.sub(r"\$\((\w+)\)", lambda match: variables[match[1]], value)
            machine.run(f"""
                sudo install -d -m 2775 -g {security["fsGroup"]} /srv/{name} /srv/{name}/lost+found
                docker run -d --name {name} --hostname {name} --network pods --ip {address} --network-alias {headless} \
                    --read-only --cap-drop ALL --user {security["runAsUser"]}:{security["fsGroup"]} \
                    -v /srv/{name}:{mounts["data"]} -v ~/secret:{mounts["key"]}:ro \
                    {shlex.join(f"--env={key}={value}" for key, value in variables.items())} hypha""")
        for name, address in addresses.items():
            machine.until(f"curl -fk {ready['scheme']}://{address}:{ports[ready['port']]}{ready['path']}")
            for probe in ("startupProbe", "livenessProbe"):
                machine.run(f"docker exec {name} {shlex.join(container[probe]['exec']['command'])}")
        machine.run(f"{show_key} >key; mv key secret/key")
        token = machine.run(with_docker(documented(GUIDE, "kubectl rollout").splitlines()[-1]))
        for host in ("hypha", "hypha.agents.svc.cluster.local", f"hypha-0.{headless}.agents.svc.cluster.local"):
            machine.run(f"""sudo sed -i '/hypha/d; 1a {addresses["hypha-0"]} {host}' /etc/hosts
                HYPHA_TOKEN={token} hypha login https://{host}:{service["spec"]["ports"][0]["port"]}""")
        machine.until(LOGGED_IN + "hypha members | grep '3 of 3'; test $(hypha members | grep -c 'alive.*voter') = 3")
        assert machine.run(LOGGED_IN + "hypha event publish jobs kept --agent ada; hypha events").count("kept") == generation
        machine.run(with_docker(documented(GUIDE, "data export")) + "grep kept all.ndjson")
        assert " 0 refused" in machine.run(LOGGED_IN + "hypha data import all.ndjson")
        assert "finished" in machine.run(with_docker(documented(GUIDE, "-- hypha upgrade")))
        if generation == 2:
            machine.run(LOGGED_IN + "hypha agent register ada; hypha chat create lab --agent ada; hypha chat say lab sealed --agent ada")
            run_job(machine, "backup")
            machine.run(with_docker(documented(GUIDE, "kubernetes-backup").splitlines()[-1]))
        if generation == 3:
            machine.run(LOGGED_IN + "hypha chat read lab --agent ada | grep sealed")
        machine.run("docker exec hypha-0 hypha key rotate")
        machine.until(f"{show_key} | grep -vFf secret/key")
        machine.run('docker exec hypha-0 hypha key drop "$(docker exec hypha-0 hypha key list --json | jq -rs last.id)"')
        machine.run(f"docker stop {' '.join(addresses)} | xargs docker rm")
        if generation == 2:
            machine.run("sudo rm -r /srv/hypha-[0-2]; cat monday.key >secret/key")
            run_job(machine, "restore")
