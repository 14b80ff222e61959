#!/usr/bin/env bash
# etcd 3.4.16: "snapshot restore" is documented to start a new logical cluster, but the cluster id is
# only a hash of the peer URLs and the cluster token. A restore in place therefore keeps the id, and a
# client cannot use the id to notice that revisions will be used again.
#
# Observed: the id is the same and the revision is lower. The Raft index starts over, so it is now
# below the revision, which never happens in a cluster that was not restored.
set -euo pipefail
folder=$(mktemp -d)
trap 'kill $(jobs -p) 2>/dev/null; wait; rm -rf "$folder"' EXIT
micromamba create --quiet --yes --prefix "$folder/env" --channel conda-forge etcd=3.4.16 >/dev/null
export PATH="$folder/env/bin:$PATH" ETCDCTL_ENDPOINTS=http://127.0.0.1:23791
peer=http://127.0.0.1:23801
member=(--name one --data-dir "$folder/data" --initial-cluster "one=$peer" --initial-advertise-peer-urls "$peer")

start() {
  etcd "${member[@]}" --listen-peer-urls "$peer" --listen-client-urls "$ETCDCTL_ENDPOINTS" \
    --advertise-client-urls "$ETCDCTL_ENDPOINTS" 2>/dev/null &
  until etcdctl get key >/dev/null 2>&1; do sleep 0.2; done
}
field() { etcdctl endpoint status -w fields | sed -n "s/^\"$1\" : //p"; }

start
for n in $(seq 20); do etcdctl put key "$n" >/dev/null; done
etcdctl snapshot save "$folder/backup" >/dev/null 2>&1
etcdctl put key lost >/dev/null
id=$(field ClusterID) revision=$(field Revision)
echo "before: id $id, revision $revision, Raft index $(field RaftIndex)"
kill %1
wait || true
rm -r "$folder/data"
etcdctl snapshot restore "$folder/backup" "${member[@]}" >/dev/null 2>&1
start
echo "after:  id $(field ClusterID), revision $(field Revision), Raft index $(field RaftIndex)"
[ "$(field ClusterID)" = "$id" ]
[ "$(field Revision)" -lt "$revision" ]
[ "$(field RaftIndex)" -lt "$(field Revision)" ]
