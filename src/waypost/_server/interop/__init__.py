"""The etcd client and the protobuf encoding, which several layers share."""
