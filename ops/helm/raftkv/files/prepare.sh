# Runs before Helm applies a change. Rejects unsafe changes, and removes members before a scale-down.
# Contacts the nodes only when resizing, so that an upgrade can still fix a cluster that is down.
refuse() {
    echo "error: $*" >&2
    exit 1
}

# Secrets that belong to the same release are created after this hook, so their mounts may be empty.
if [[ $(ls /etc/raftkv) && ($TLS == false || $(ls /etc/raftkv-tls)) ]]; then
    raftkv check-config
elif ((${INSTALLED_REPLICAS:-0} > 0)); then
    refuse "a Secret is missing or empty; check existingSecret and tls.secret, or create the Secret first"
else
    echo "skipping the settings check, because a Secret does not exist yet"
fi
if [[ ! -v INSTALLED_REPLICAS ]]; then exit 0; fi

if [[ $TLS != "$INSTALLED_TLS" ]] && ((INSTALLED_REPLICAS > 0)); then
    refuse "cannot enable or disable TLS on a running cluster; stop it first with replicas=0"
fi

if [[ $SHARDS != "$INSTALLED_SHARDS" ]]; then
    listed=$(raftkv shard list --json --node "$SERVICE:7001") ||
        refuse "cannot change shards; check that shard 1 is available and that 'raftkv shard init' was run"
    for shard in $INSTALLED_SHARDS; do
        if [[ " $SHARDS " != *" $shard "* && $listed == *"\"shard\": $shard,"* ]]; then
            refuse "shard $shard is still part of the cluster; run 'raftkv shard remove $shard' first"
        fi
    done
fi

if ((0 < REPLICAS && REPLICAS < INSTALLED_REPLICAS)); then
    for shard in $INSTALLED_SHARDS; do
        if [[ " $SHARDS " == *" $shard "* ]]; then set_members "$shard" --timeout 200; fi
    done
fi
