#!/usr/bin/env bash
# Has a released binary write a small cluster and a backup, and packs them as VERSION.tar.xz next to
# this script: write.sh KONTIKI
# The archive leaves out the cluster's certificates, which `kontiki up` issues again.
set -euo pipefail
kontiki=$(realpath "$1") here=$(dirname "$(realpath "$0")") dir=$(mktemp -d)
version=$("$kontiki" --version | awk 'NR == 1 { print $2 }')
trap '"$kontiki" down --data-dir "$dir/cluster" >/dev/null || true; rm -rf "$dir"' EXIT
export KUBECONFIG=$dir/cluster/kubeconfig KUBECACHEDIR=$dir/cache
cd "$dir"

"$kontiki" up --detach --servers 1 --nodes 1 --runtime hollow --data-dir "$dir/cluster" --while-process $$
kubectl create --validate=false -f "$here/workload.yaml"
kubectl rollout status deployment/web --timeout=2m
kubectl patch configmap settings -p '{"data": {"color": "blue"}}'
kubectl delete configmap deleted
kubectl set image deployment/web web=web:2
kubectl rollout status deployment/web --timeout=2m
# Releases before 0.4.0 ignore this annotation.
kubectl annotate deployment web deprecated.deployment.rollback.to=1
kubectl create --validate=false -f "$here/old-forms.yaml" || echo "$version cannot store what it has refused above"
for name in $(kubectl get deployments -o name); do
  kubectl rollout status "$name" --timeout=2m
done

# What the release serves is what the test expects to find.
kinds=configmaps,secrets,services,deployments,replicasets,pods,nodes,persistentvolumes
kinds+=,resourceclaims,resourceclaimtemplates,resourceslices,customresourcedefinitions
if kubectl get experiments.chaos.kontiki.dev short-names 2>/dev/null; then
  kubectl wait experiments --all --for=condition=Finished --timeout=2m
  kinds+=,experiments
fi
until [ "$(kubectl get pods -o name | wc -l)" = 2 ]; do sleep 0.2; done
kubectl get "$kinds" -o json >objects.json

store=127.0.0.1:$(jq .servers[0].client cluster/up.json)
case $version in
0.[1-4].*) flags=(--endpoints "http://$store") ;;
*) flags=(--endpoints "https://$store" --cacert cluster/pki/ca.crt --cert cluster/pki/admin.crt --key cluster/pki/admin.key) ;;
esac
"$kontiki" snapshot save backup.db "${flags[@]}"
"$kontiki" down --data-dir "$dir/cluster"

rm -rf cluster/{pki,log,kubeconfig,up.lock}
tar --sort=name --mtime=@0 --owner=0 --group=0 --numeric-owner -cJf "$here/$version.tar.xz" cluster backup.db objects.json
du -h "$here/$version.tar.xz"
