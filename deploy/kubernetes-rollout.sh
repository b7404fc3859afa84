#!/usr/bin/env bash
# Replaces the outdated pods of kubernetes.yaml one at a time, and never one that the majority needs
#
# Run it after `kubectl apply`, or after `kubectl rollout restart statefulset/quorumlog`. It works in the
# namespace of kubectl's current context, and returns once all pods are up to date and ready. You can interrupt
# it, and run it again.
#
# Pods that are not ready go first. A ready one goes only while all are ready. Pods are evicted and not deleted,
# so the disruption budget also keeps this script and the drain of a node from stopping two members.
#
# It also creates the ConfigMap quorumlog-founded. While that exists, members that have all lost their volumes wait
# for a restore. Delete it to let them form an empty cluster.
set -euo pipefail

STATE='{.metadata.namespace} {.metadata.generation} {.status.observedGeneration} {.spec.replicas} {.status.updateRevision}'
POD='{.metadata.name},{.metadata.uid},{.metadata.labels.controller-revision-hash}'
POD+=',{.status.conditions[?(@.type=="Ready")].status},{.metadata.deletionTimestamp}'

say() {
    [[ $1 == "${said:-}" ]] || echo "$1"
    said=$1
}

# evict NAME UID
evict() {
    local eviction='{"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": "%s"},
        "deleteOptions": {"preconditions": {"uid": "%s"}}}' answer
    if answer=$(printf "$eviction" "$1" "$2" |
        kubectl create --raw "/api/v1/namespaces/$namespace/pods/$1/eviction" -f - 2>&1); then
        say "replacing $1"
    else
        say "cannot evict $1 yet: $answer"
    fi
}

while true; do
    state=$(kubectl get statefulset quorumlog -o jsonpath="$STATE")
    pods=$(kubectl get pods -l app.kubernetes.io/name=quorumlog -o jsonpath="{range .items[*]}$POD{'\n'}{end}")
    read -r namespace generation observed replicas revision <<<"$state"
    ready=0 unready='' outdated_ready='' outdated_unready=''
    while IFS=, read -r name uid hash is_ready deleted; do
        if [[ $is_ready == True && -z $deleted ]]; then
            ready=$((ready + 1))
            [[ $hash == "$revision" ]] || outdated_ready="$name $uid"
        elif [[ -n $name ]]; then
            unready+=" $name"
            [[ $hash == "$revision" || -n $deleted ]] || outdated_unready="$name $uid"
        fi
    done <<<"$pods"

    if [[ $observed != "$generation" || -z $revision ]]; then
        say "waiting for the controller of the StatefulSet"
    elif [[ -n $outdated_unready ]]; then
        evict $outdated_unready
    elif [[ $ready != "$replicas" || -n $unready ]]; then
        say "waiting: $ready of $replicas pods are ready${unready:+, but not$unready}"
    elif [[ -n $outdated_ready ]]; then
        evict $outdated_ready
    else
        if ((replicas > 0)); then
            kubectl create configmap quorumlog-founded --from-literal=state=existing --dry-run=client -o yaml |
                kubectl apply -f -
        fi
        say "all $replicas pods are up to date and ready"
        exit
    fi
    sleep 1
done
