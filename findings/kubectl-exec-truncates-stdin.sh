#!/usr/bin/env bash
# "kubectl exec -i POD -- sh -c 'cat > FILE'" can store only part of its input, and still exit with 0.
#
# Versions: Kubernetes 1.34, containerd 1.6.20, BusyBox 1.35.
#
# The shell replaces itself with its last command, so after the redirection no process has the
# original stdout open. The end of stdout also ends stdin, and cat sees a normal end of file. A second
# command keeps the shell, and therefore stdout, alive.
#
# Needs a disposable cluster in $TEST_KUBECONFIG, and an image with BusyBox's sh in $TEST_IMAGE.
#
# Observed with 30,000,000 bytes:
#   cat > /tmp/file: 196608 bytes
#   cat > /tmp/file; true: 30000000 bytes
#   exec > /dev/null; cat > /tmp/file; true: 196608 bytes
set -euo pipefail
k() { kubectl --kubeconfig "${TEST_KUBECONFIG:?}" "$@"; }
pod=stdin-$RANDOM size=30000000
k run $pod --image "${TEST_IMAGE:-busybox:1.35}" --command -- sleep 600
trap 'k delete pod $pod --now' EXIT
k wait --for condition=Ready pod/$pod --timeout 2m

copy() {
    k exec -i $pod -- sh -c "$1" < <(head -c $size /dev/zero)  # The script ends unless this exits with 0.
    stored=$(k exec $pod -- stat -c %s /tmp/file)
    echo "$1: $stored bytes"
}
copy 'cat > /tmp/file'; [ "$stored" -lt $size ]
copy 'cat > /tmp/file; true'; [ "$stored" -eq $size ]
copy 'exec > /dev/null; cat > /tmp/file; true'; [ "$stored" -lt $size ]
