"""Tests of the pytest plugin. They need kubectl and Kontiki's binary: `python -m pytest -p pytester test_pytest_plugin.py`."""

import tomllib
from pathlib import Path

import pytest

from kontiki_sdk.envtest import Envtest, EnvtestError

PROJECT = tomllib.loads((Path(__file__).parent.parent / "pyproject.toml").read_text())["project"]

SUITE = """
import subprocess, sys, time

def create(kubeconfig, name):
    return subprocess.run(["kubectl", "--kubeconfig", kubeconfig, "create", "configmap", name]).returncode

def test_operator(kontiki):
    code = create(kontiki.operator_kubeconfig, "a")
    deadline = time.monotonic() + 60
    while not kontiki.hits() and time.monotonic() < deadline:
        time.sleep(0.01)
    assert code == 0

def test_admin(kontiki):
    assert create(kontiki.admin_kubeconfig, "b") == 0

def test_broken(kontiki):
    assert False

def test_unrelated():
    assert "grpc" not in sys.modules
"""


@pytest.fixture
def run(pytester, monkeypatch):
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    pytester.makepyfile(test_suite=SUITE)
    plugin = PROJECT["entry-points"]["pytest11"]["kontiki"]
    return lambda *args: pytester.runpytest_subprocess("-p", plugin, "-Werror", *args)


def test_failure_report_has_the_seed_and_the_hits_of_that_test(run, monkeypatch):
    monkeypatch.setenv("KONTIKI_ENVTEST_FAULTS", "error-500")
    monkeypatch.setenv("KONTIKI_ENVTEST_FAULT_PERCENT", "100")
    result = run("--kontiki-seed=0", "--kontiki-scope=session")
    result.assert_outcomes(passed=2, failed=2)
    result.stdout.fnmatch_lines(
        [
            "*_ test_operator _*",
            "  *error-500*",
            "to repeat these faults, add --kontiki-seed=0",
            "*_ test_broken _*",
            "faults that hit during this test: 0",
            "kontiki: faults that hit: [1-9]*",
        ]
    )


def test_seed_gives_each_test_its_own_faults(run, pytester, monkeypatch):
    monkeypatch.setenv("KONTIKI_ENVTEST_FAULTS", "error-500")
    monkeypatch.setenv("KONTIKI_ENVTEST_FAULT_PERCENT", "50")
    pytester.makepyfile(
        test_suite="""
        import subprocess, pytest

        seen = []

        @pytest.mark.parametrize("case", "ab")
        def test_get(kontiki, case):
            get = ["kubectl", "--kubeconfig", kontiki.operator_kubeconfig, "get", "nodes", *"abcdefghij"]
            errors = subprocess.run(get, capture_output=True).stderr
            assert errors not in seen
            seen.append(errors)
        """
    )
    run("--kontiki-seed=7").assert_outcomes(passed=2)


def test_all_tests_of_a_run_share_the_seed_in_its_header(run, pytester):
    pytester.makepyfile(
        test_suite="""
        import pytest

        @pytest.mark.parametrize("case", "ab")
        def test_seed(kontiki, case):
            print(f"\\nkontiki: seed {kontiki.seed}")
        """
    )
    seeds = [line for line in run("--kontiki-faults", "-s").outlines if line.startswith("kontiki: seed ")]
    assert len(seeds) == 3
    assert len(set(seeds)) == 1


def test_run_that_no_fault_hits_fails(run):
    result = run("--kontiki-faults", "-k", "test_unrelated")
    assert result.ret == pytest.ExitCode.TESTS_FAILED
    result.stdout.fnmatch_lines(["error: the tests passed, but no fault hit them*"])


def test_invalid_setting_is_reported(run):
    result = run("--kontiki-crds=missing.yaml", "-k", "test_admin")
    result.stdout.fnmatch_lines(["*cannot read */missing.yaml*"])


@pytest.mark.parametrize("crds", ["missing.yaml", Path("missing.yaml")])
def test_crds_can_be_one_path(crds):
    with pytest.raises(EnvtestError, match="cannot read missing.yaml"):
        Envtest(crds=crds)


def test_only_the_fixture_needs_the_binary(run, monkeypatch):
    monkeypatch.setenv("KONTIKI_BINARY", "./missing")
    result = run()
    result.assert_outcomes(passed=1, errors=3)
    result.stdout.fnmatch_lines(["cannot run ./missing*install Kontiki*"])
