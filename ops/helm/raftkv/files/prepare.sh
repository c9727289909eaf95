# Runs before Helm changes anything. It refuses a change that would harm the cluster, and removes the members whose
# pods are about to go. It needs the nodes only if the size changes, so an upgrade can repair a cluster that is down.
refuse() {
    echo "refused: $*" >&2
    exit 1
}

raftkv check-config
if [[ ! -v INSTALLED_REPLICAS ]]; then exit 0; fi

if [[ $TLS != "$INSTALLED_TLS" ]] && ((INSTALLED_REPLICAS > 0)); then
    refuse "nodes with and without TLS can't reach each other. First stop the cluster with replicas=0"
fi

if [[ $SHARDS != "$INSTALLED_SHARDS" ]]; then
    listed=$(raftkv shard list --json --node "$SERVICE:7001") ||
        refuse "the shards can only change while shard 1 serves, and after 'raftkv shard init'"
    for shard in $INSTALLED_SHARDS; do
        if [[ " $SHARDS " != *" $shard "* && $listed == *"\"shard\": $shard,"* ]]; then
            refuse "shard $shard is part of the cluster. First move its slots away: 'raftkv shard remove $shard'"
        fi
    done
fi

if ((0 < REPLICAS && REPLICAS < INSTALLED_REPLICAS)); then
    for shard in $INSTALLED_SHARDS; do
        if [[ " $SHARDS " == *" $shard "* ]]; then set_members "$shard" --timeout 200; fi
    done
fi
