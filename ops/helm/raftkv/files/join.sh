# Runs while the pods start, and waits until all of them vote. It removes no member, because a later upgrade may
# have raised the size during that wait.
if ((REPLICAS == 0)); then exit 0; fi
for shard in $SHARDS; do set_members "$shard" --keep-others --timeout 200; done
