"""An API server for tests, optionally with controllers and API faults. It works with any client that reads a kubeconfig.

    with Envtest(crds=["crds"], faults=True) as server:
        run_operator(server.operator_kubeconfig)
"""

import json
import os
import subprocess
from collections.abc import Iterable

_STOP_TIMEOUT = 60


class EnvtestError(Exception):
    """The server did not start, or has failed."""


class Envtest:
    """A running API server, which stops with `close` or when this process ends.

    The arguments are the flags of `kontiki envtest --serve`. The binary is KONTIKI_BINARY, otherwise the one in PATH.
    `test_name` selects the faults together with the seed.
    """

    admin_kubeconfig: str
    """The kubeconfig for the test's own requests, which faults never hit."""
    operator_kubeconfig: str
    """The kubeconfig for the code under test. Its user has all permissions."""
    seed: int | None
    """None if faults are off."""

    def __init__(
        self,
        *,
        controllers: str | None = None,
        crds: str | os.PathLike | Iterable[str | os.PathLike] = (),
        faults: bool = False,
        seed: int | None = None,
        test_name: str = "",
    ):
        if isinstance(crds, str | os.PathLike):
            crds = [crds]
        flags = [f"--crds={os.fspath(path)}" for path in crds]
        if controllers is not None:
            flags.append(f"--controllers={controllers}")
        if faults:
            flags.append("--faults")
        if seed is not None:
            flags.append(f"--seed={seed}")
        self.closed = False
        self._log = None
        self._log_text = ""
        self._process = _spawn(flags, test_name)
        # The command has its own deadline for the start.
        line = self._process.stdout.readline()
        if not line:
            self._wait()
            raise EnvtestError("`kontiki envtest --serve` was stopped before it was ready")
        ready = json.loads(line)
        self.admin_kubeconfig = ready["adminKubeconfig"]
        self.operator_kubeconfig = ready["operatorKubeconfig"]
        self.seed = ready["seed"]
        if ready["faultLog"]:
            # An open file stays readable after the server has removed it.
            self._log = open(ready["faultLog"], encoding="utf-8")  # noqa: SIM115

    def hits(self) -> list[str]:
        """Returns a line for each fault that has hit. Also works after `close`."""
        if self._log and not self._log.closed:
            self._log_text += self._log.read()
        return self._log_text.splitlines()

    def close(self) -> None:
        """Stops the server and removes its files. Raises EnvtestError if it has failed."""
        if self.closed:
            return
        self.closed = True
        # Closing standard input is not enough, because a forked process can hold it open.
        self._process.terminate()
        try:
            self._wait()
        finally:
            if self._log:
                self._log_text += self._log.read()
                self._log.close()

    def _wait(self):
        try:
            _, stderr = self._process.communicate(timeout=_STOP_TIMEOUT)
        except subprocess.TimeoutExpired:
            self._process.kill()
            _, stderr = self._process.communicate()
        if code := self._process.returncode:
            raise EnvtestError(f"`kontiki envtest --serve` failed (exit code {code}): {stderr.strip()}")

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.close()


def _spawn(flags, test_name):
    binary = os.environ.get("KONTIKI_BINARY") or "kontiki"
    try:
        return subprocess.Popen(
            # A verbose log could fill the pipe, which is read only at the end.
            [binary, "envtest", "--serve", "--log=error", *flags],
            env={**os.environ, "KONTIKI_ENVTEST_TEST_NAME": test_name},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            encoding="utf-8",
            # The server must be able to clean up after a test runner has killed the test's group.
            start_new_session=True,
        )
    except OSError as error:
        raise EnvtestError(f"cannot run {binary}: {error.strerror}; install Kontiki, or set KONTIKI_BINARY") from None
