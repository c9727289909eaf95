# Adds the pods as they start, and waits until all are voters. Never removes members, because a later upgrade
# may have scaled up the cluster in the meantime.
if ((REPLICAS == 0)); then exit 0; fi
for shard in $SHARDS; do set_members "$shard" --keep-others --timeout 200; done
