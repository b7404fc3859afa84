#!/usr/bin/env bash
# Makes the certificates and the token for kubernetes.yaml, and prints them as Secrets
#
#     bash kubernetes-secrets.sh NAMESPACE [USER...] | kubectl apply -f -
#
# Each USER of the store gets a client certificate, in the secret quorumlog-user-USER. It needs OpenSSL 3.
#
# The CAs and the tokens stay in ./quorumlog-secrets/NAMESPACE: keep that safe. Certificates last for a year.
# To renew them, run the same command in the same directory.

set -euo pipefail
namespace=${1:?usage: bash kubernetes-secrets.sh NAMESPACE [USER...]}
for name; do
    [[ $name =~ ^[a-z0-9]([a-z0-9-]*[a-z0-9])?$ ]] || { echo "not a valid name in Kubernetes: $name" >&2 && exit 2; }
done
shift
umask 077
mkdir -p "quorumlog-secrets/$namespace"
cd "quorumlog-secrets/$namespace"

# certificate FILE COMMON_NAME OPTION... : writes FILE.crt and FILE.key.
certificate() {
    local file=$1 subject=/CN=$2 errors
    shift 2
    errors=$(openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj "$subject" \
        -keyout "$file.key" -out "$file.crt" "$@" 2>&1) || { echo "$errors" >&2 && exit 1; }
}

# print_secret DIRECTORY
print_secret() {
    printf '%s\n' --- "apiVersion: v1" "kind: Secret" "metadata: {name: quorumlog-$1, namespace: '$namespace'}" data:
    for file in "$1"/*; do
        echo "  ${file##*/}: $(openssl base64 -A -in "$file")"
    done
}

# issue DIRECTORY COMMON_NAME CA PURPOSES OPTION...
issue() {
    local directory=$1 name=$2 ca=$3 purposes=$4
    shift 4
    mkdir -p "$directory"
    cp "$ca.crt" "$directory/ca.crt"
    certificate "$directory/tls" "$name" -days 365 -CA "$ca.crt" -CAkey "$ca.key" \
        -addext basicConstraints=CA:FALSE -addext "extendedKeyUsage=$purposes" "$@"
    print_secret "$directory"
}

# Whoever has a peer certificate can join the cluster, so clients have another CA.
for ca in peer-ca client-ca; do
    [ -e $ca.crt ] || certificate $ca quorumlog-$ca -days 3650 -addext keyUsage=keyCertSign,cRLSign
done

members="DNS:*.quorumlog-members.$namespace.svc"
service="DNS:quorumlog,DNS:quorumlog.$namespace,DNS:quorumlog.$namespace.svc,DNS:quorumlog.$namespace.svc.cluster.local"
port_forward="DNS:localhost,IP:127.0.0.1"
issue peer quorumlog-peer peer-ca serverAuth,clientAuth -addext "subjectAltName=$members"
issue server quorumlog-server client-ca serverAuth -addext "subjectAltName=$members,$service,$port_forward"
issue root root client-ca clientAuth
for user; do
    issue "user-$user" "$user" client-ca clientAuth
done

if [ ! -e coordinator/tokens ]; then
    token=$(openssl rand -hex 16)
    mkdir -p coordinator
    printf %s "$token" >coordinator/operator-token
    echo "$token operate operator" >coordinator/tokens
fi
print_secret coordinator
