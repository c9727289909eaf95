# Runs once all pods vote. It removes other members, and creates the chart's users. It can be repeated.

# Creates or resets the user $1, with the passwords in the Secret's key $2, and the rights that follow.
set_user() {
    local passwords password rules=()
    mapfile -t passwords <"/etc/raftkv/$2"
    for password in "${passwords[@]}"; do
        # A digest, because the process list shows arguments.
        if [[ $password ]]; then rules+=("#$(printf %s "$password" | sha256sum | cut -d ' ' -f 1)"); fi
    done
    # The Service has no endpoint until a pod has passed its probe.
    until redis ACL SETUSER "$1" reset on "${rules[@]}" "${@:3}"; do
        if ((SECONDS > 200)); then return 1; fi
        sleep 2
    done
}

if ((REPLICAS == 0)); then exit 0; fi
# The timeout is short, so that $REPLICAS does not get old. The next attempt reads it again.
for shard in $SHARDS; do set_members "$shard" --timeout 10; done
if [[ $METRICS == true ]]; then set_user prometheus metrics.password +info; fi
if [[ $BACKUP == true ]]; then set_user backup backup.password '+raft|backup' '+raft|shards'; fi
