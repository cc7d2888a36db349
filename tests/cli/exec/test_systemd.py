"""The unit files work under systemd when installed as the how-to guides describe.

systemd boots in a container on a copy-on-write overlay of the host, runs STEPS and exits with their
status. The host is not modified.
"""

import os
import re
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from doc_project import Project

DOCS = Path(__file__).resolve().parents[3] / "docs"

BOOT = r"""
set -eu
where=$1; shift
mount -t tmpfs -o mode=755 tmpfs "$where"
mkdir -m 755 "$where/upper" "$where/work" "$where/root"
mount -t overlay -o "lowerdir=/,upperdir=$where/upper,workdir=$where/work" overlay "$where/root"
cd "$where/root"
for folder; do # The interpreter may be in a directory that other users cannot enter.
    while [ "$folder" != / ]; do
        [ ! -d ".$folder" ] || chmod o+x ".$folder"
        folder=$(dirname "$folder")
    done
done
cp "$TRIED/mpqueue" usr/local/bin/
cp "$TRIED/tried.service" etc/systemd/system/
binds=(--bind-ro="$1")
[[ $2 != /tmp/* ]] || binds+=(--bind-ro="$2") # The container has its own /tmp.
exec systemd-nspawn --quiet --register=no --keep-unit --private-network --console=read-only \
    --bind="$TRIED:/tried" "${binds[@]}" -D "$where/root" -b -- --unit=tried.service
"""

UNSHARE = ["unshare", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"]

UNIT = """
[Unit]
SuccessAction=exit
FailureAction=exit
[Service]
Type=oneshot
TimeoutStartSec=80
WorkingDirectory=/tried
ExecStart=/bin/bash -eux /tried/steps
StandardOutput=file:/tried/said
StandardError=inherit
"""

STEPS = r"""
orders=/var/lib/mpqueue/orders ledger=/var/lib/mpqueue/ledger
printf '%s\n' 12 fourteen 15 | mpqueue put $orders
until [ "$(sort $ledger)" = $'12\n15' ]; do sleep 0.1; done
until systemctl status mpqueue-exec@orders | grep 'Status: "2 done, .* 1 dead letter'; do
    sleep 0.1
done
kill -KILL "$(systemctl show -p MainPID --value mpqueue-exec@orders)"
echo 16 | mpqueue put $orders
until grep 16 $ledger; do sleep 0.1; done
systemctl stop mpqueue-exec@orders
[ "$(systemctl is-failed mpqueue-exec@orders)" = inactive ]

echo LOGD_OPTIONS=--raw >/etc/mpqueue/app.env
systemctl start mpqueue-logd@app
echo a line | mpqueue put /var/lib/mpqueue/app
until grep 'a line' /var/log/mpqueue/app.log; do sleep 0.1; done
systemctl stop mpqueue-logd@app
[ "$(systemctl is-failed mpqueue-logd@app)" = inactive ]
"""

POOL_STEPS = r"""
echo text >/var/lib/mpqueue/a
echo '{"path": "a"}' | mpqueue put /var/lib/mpqueue/files
until systemctl status mpqueue-work@files | grep 'Status: "1 done'; do sleep 0.1; done
[ -s /var/lib/mpqueue/a.sha256 ]
systemctl stop mpqueue-work@files
[ "$(systemctl is-failed mpqueue-work@files)" = inactive ]
"""


def test_documented_units_run_under_systemd(tmp_path: Path) -> None:
    if os.geteuid() != 0:
        pytest.skip("this needs root")
    for tool in ("systemd-nspawn", "unshare"):
        if shutil.which(tool) is None:
            pytest.skip(f"there is no {tool}")
    page = (DOCS / "howto/shell.md").read_text()
    shown = re.findall(r"^```console\n(.*?)^```$", page, re.DOTALL | re.MULTILINE)
    (handler,) = re.findall(r"^cat >book <<'END'\n(.*?)^END$", page, re.DOTALL | re.MULTILINE)
    shared, where = tmp_path / "tried", tmp_path / "where"
    where.mkdir()
    shutil.copytree(DOCS / "examples", shared / "docs/examples")
    (shared / "book").write_text(handler)
    (shared / "tried.service").write_text(UNIT)
    commands = "".join(re.findall(r"^# (.*\n)", shown[-1], re.MULTILINE))
    assert "systemctl enable --now" in commands
    pool = Project("worker_pools.md", shared)
    pool_commands = "".join(re.findall(r"^# (.*\n)", pool.blocks("console")[0], re.MULTILINE))
    steps = f"{commands}{STEPS}{pool_commands}{POOL_STEPS}"
    (shared / "steps").write_text(f"trap 'journalctl -n 30' ERR\n{steps}")
    program = f'#!/bin/sh\nexec {shlex.quote(sys.executable)} -P -m mpqueue "$@"\n'
    (shared / "mpqueue").write_text(program)
    for name in ("book", "mpqueue"):
        (shared / name).chmod(0o755)
    done = subprocess.run(
        [
            "timeout",
            "110",
            *UNSHARE,
            "bash",
            "-c",
            BOOT,
            "boot",
            where,
            sys.prefix,
            sys.base_prefix,
        ],
        env={**os.environ, "TRIED": str(shared)},
        capture_output=True,
        text=True,
    )
    log = shared / "said"
    if not log.exists():
        pytest.skip(f"systemd does not boot in a container here: {done.stdout}{done.stderr}")
    assert done.returncode == 0, log.read_text()
