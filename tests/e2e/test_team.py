"""Budgets and admin keys, on real daemons and with the real commands."""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import httpx
import pytest

from tests.support.netns import Machine, lan, needs_netns

from .daemons import DEADLINE_S, Daemon, cluster, serving_on, wait_for

pytestmark = [pytest.mark.slow, pytest.mark.alone]

QUESTION = {"messages": [{"role": "user", "content": "What is 17 + 25?"}], "temperature": 0}


def ask(daemon: Daemon, key: str, **fields: object) -> httpx.Response:
    url = f"{daemon.url}/v1/chat/completions"
    return httpx.post(url, json=QUESTION | fields, headers={"x-api-key": key}, timeout=DEADLINE_S)


def read_json(daemon: Daemon, *command: str) -> dict:
    result = daemon.pxd(*command, "--json")
    assert result.returncode == 0, result.stderr
    return json.loads(result.stdout)


def test_budget_holds_across_machines_restarts_and_a_forgotten_machine(tmp_path: Path) -> None:
    names = "anna", "ben", "carl"
    with cluster(tmp_path, names, ready=serving_on(1)) as (anna, ben, carl):
        key = read_json(anna, "key", "create", "ci", "--max-tokens", "2")["key"]
        spent = 0
        for daemon in (anna, ben):
            usage = ask(daemon, key, max_tokens=40).raise_for_status().json()["usage"]
            assert usage["completion_tokens"] == 2
            spent += usage["total_tokens"] - usage["prompt_tokens_details"]["cached_tokens"]
        read_json(anna, "key", "set", "ci", "--tokens-per-day", str(spent))
        refusal = ask(carl, key)
        assert refusal.status_code == 402
        assert 0 < int(refusal.headers["x-pxd-budget-renews-in"]) <= 86400
        events = [event["text"] for event in read_json(carl, "events")["events"]]
        assert f"anna changed the key ci to tokens-per-day {spent}" in events

        read_json(carl, "stop", "--now")
        carl.start()
        assert ask(carl, key).status_code == 402
        ben.end()
        shutil.rmtree(ben.data_dir)
        wait_for(lambda: anna.pxd("forget", "ben").returncode == 0, "ben is forgotten")
        for daemon in (anna, carl):
            assert ask(daemon, key).status_code == 402
        report = read_json(anna, "key", "usage")
        assert sum(row["requests"] for row in report["usage"]) == 2
        assert report["budgets"][0]["spent_today"] == spent
        assert [event["text"] for event in read_json(carl, "events")["events"]].count(
            "anna created the key ci with max-tokens 2"
        ) == 1


def run_remotely(
    machine: Machine, home: Path, key: str, *command: str
) -> "subprocess.CompletedProcess[str]":
    environment = {"HOME": str(home), "PATH": os.environ["PATH"], "PXD_API_KEY": key}
    environment["SSL_CERT_FILE"] = str(home / "cert.pem")
    program = machine.command(sys.executable, "-m", "pxd", *command)
    return subprocess.run(
        program, capture_output=True, text=True, env=environment, timeout=DEADLINE_S
    )


@needs_netns
@pytest.mark.skipif(not shutil.which("openssl"), reason="needs openssl")
def test_admin_key_manages_over_tls_and_is_refused_over_http(tmp_path: Path) -> None:
    home = tmp_path / "home"
    home.mkdir()
    cert, secret = str(home / "cert.pem"), str(tmp_path / "key.pem")
    with lan(("anna", "ben", "laptop")) as (desk, mini, laptop):
        request = f"req -x509 -newkey rsa:2048 -nodes -subj /CN=pxd -keyout {secret} -out {cert}"
        names = f"subjectAltName=IP:{desk.ip}"
        subprocess.run(
            ["openssl", *request.split(), "-addext", names], check=True, capture_output=True
        )
        tls = "--tls-cert", cert, "--tls-key", secret
        daemons = [Daemon(tmp_path, "anna", *tls, machine=desk, pins_demo=False)]
        try:
            [anna] = daemons
            daemons.append(ben := Daemon(tmp_path, "ben", join=anna.ticket(), machine=mini))
            ben.wait_status(lambda status: len(status["nodes"]) == 2, "ben has joined")
            key = read_json(anna, "key", "create", "ops", "--role", "admin")["key"]
            for daemon in daemons:
                read_json(daemon, "share")
            node = "--node", f"https://{desk.ip}:8470"
            allowed = (
                "pin demo",
                "set demo --temperature 0.5",
                "key create laura --tokens-per-day 1000",
                "drain ben",
                "resume ben",
                "cancel --key laura",
                "key list",
                "key usage",
                "list",
                "events",
            )
            for command in allowed:
                result = run_remotely(laptop, home, key, *command.split(), *node)
                assert result.returncode == 0, result.stderr
            assert "the key ops, through anna, pinned demo" in result.stdout
            for command in ("invite", "ticket", "open", "share", "config", "kick ben", "stop"):
                result = run_remotely(laptop, home, key, *command.split(), *node)
                assert result.returncode != 0
                assert "no api key may" in result.stderr.lower()
            plain = "--node", f"http://{mini.ip}:8470"
            result = run_remotely(laptop, home, key, "key", "create", "tom", *plain)
            assert "unencrypted" in result.stderr
            assert "refused the API key" not in ben.log
            # Another client does send it.
            request = f"httpx.get('{plain[1]}/cluster/api-keys', headers={{'x-api-key': '{key}'}})"
            program = laptop.command(sys.executable, "-c", f"import httpx; print({request}.text)")
            assert "works only over TLS" in subprocess.check_output(program, text=True)
            assert f"refused the API key ops from {laptop.ip}" in ben.log
            assert key not in anna.log + ben.log
        finally:
            for daemon in daemons:
                daemon.end()
