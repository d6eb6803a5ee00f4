#!/usr/bin/env bash
# Regenerates the locks from pyproject.toml. Pinned versions stay, unless options for
# `uv pip compile` say otherwise. A package has the same version in all locks of one environment.
#
#   scripts/lock.sh [--upgrade | --upgrade-package NAME]
set -euo pipefail
cd "$(dirname "$0")/.."

compile() {
    "${UV:-uv}" pip compile --quiet --generate-hashes --no-header --no-annotate \
        --python-version 3.11 --python-platform linux "$@" "${options[@]}"
}
options=("$@")

compile deploy/requirements-build.in -o deploy/requirements-build.lock
compile pyproject.toml --extra etcd -c deploy/requirements-build.lock -o deploy/requirements.lock
compile pyproject.toml --extra chaos --extra etcd --group dev --group docs \
    -c deploy/requirements.lock -c deploy/requirements-build.lock -o requirements/dev.lock
compile pyproject.toml --extra chaos --extra etcd -c requirements/dev.lock -o requirements/demo.lock
compile --group fuzz -c requirements/dev.lock -c deploy/requirements-build.lock \
    -o requirements/fuzz.lock
compile --group rollout -o requirements/rollout.lock
compile --group ansible -c requirements/rollout.lock -o requirements/ansible.lock
