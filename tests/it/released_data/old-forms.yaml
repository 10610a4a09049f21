# Objects that some release stored in another form than today's. Other releases refuse or correct them.
apiVersion: v1
kind: Node
metadata: {name: only-cidr}
spec: {podCIDR: 10.244.201.0/24}
---
apiVersion: v1
kind: Node
metadata: {name: only-cidrs}
spec: {podCIDRs: [10.244.202.0/24]}
---
apiVersion: v1
kind: Node
metadata: {name: different-cidrs}
spec: {podCIDR: 10.244.203.0/24, podCIDRs: [10.244.204.0/24]}
---
apiVersion: v1
kind: Node
metadata: {name: time-before-year-0}
spec: {taints: [{key: old, effect: NoSchedule, timeAdded: "0000-01-01T00:00:00+01:00"}]}
---
apiVersion: v1
kind: Event
metadata: {name: example}
involvedObject: {apiVersion: v1, kind: ConfigMap, namespace: default, name: settings}
reason: Example
type: Normal
---
apiVersion: resource.k8s.io/v1
kind: ResourceClaim
metadata: {name: no-operator}
spec:
  devices:
    requests: [{name: gpu, exactly: {deviceClassName: gpu, tolerations: [{key: old}]}}]
---
apiVersion: resource.k8s.io/v1
kind: ResourceClaimTemplate
metadata: {name: no-operator}
spec:
  spec:
    devices:
      requests: [{name: gpu, firstAvailable: [{name: a, deviceClassName: gpu, tolerations: [{key: old}]}]}]
---
apiVersion: resource.k8s.io/v1
kind: ResourceSlice
metadata: {name: undated-taint}
spec:
  driver: gpu.example.com
  allNodes: true
  pool: {name: pool, generation: 1, resourceSliceCount: 1}
  devices: [{name: gpu-0, taints: [{key: old, effect: NoExecute}]}]
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: static-and-released}
spec:
  capacity: {storage: 1Gi}
  accessModes: [ReadWriteOnce]
  persistentVolumeReclaimPolicy: Delete
  csi: {driver: disks.example.com, volumeHandle: disk-1}
  claimRef: {namespace: default, name: gone, uid: 00000000-0000-0000-0000-000000000001}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: missing-defaults}
spec:
  replicas: 0
  selector: {matchLabels: {app: missing-defaults}}
  template:
    metadata: {labels: {app: missing-defaults}}
    spec:
      containers: [{name: c, image: c}]
      volumes:
      - {name: a, azureDisk: {diskName: a, diskURI: "https://disks.example.com/a.vhd"}}
      - {name: s, scaleIO: {gateway: g, system: s, volumeName: v, secretRef: {}}}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: scalars.example.com}
spec:
  group: example.com
  scope: Namespaced
  names: {plural: scalars, kind: Scalar}
  versions:
  - name: v1
    served: true
    storage: true
    schema:
      openAPIV3Schema:
        type: object
        properties: {spec: {type: object, additionalProperties: 5}}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: transitions.example.com}
spec:
  group: example.com
  scope: Namespaced
  names: {plural: transitions, kind: Transition}
  versions:
  - name: v1
    served: true
    storage: true
    schema:
      openAPIV3Schema:
        type: object
        properties:
          spec:
            type: array
            maxItems: 3
            items: {type: integer, x-kubernetes-validations: [{rule: self >= oldSelf}]}
---
apiVersion: chaos.kontiki.dev/v1
kind: Experiment
metadata: {name: short-names}
spec:
  duration: 1s
  schedule:
  - {fault: pause, where: {pods: {selector: app=none}}}
  - {fault: partition, where: {pods: {selector: app=none}}}
  - {fault: {loss: {percent: 20}}, where: {pods: {selector: app=none}}}
  - {fault: {delay: {by: 10ms}}, where: {pods: {selector: app=none}}}
  - {fault: bandwidth, where: {pods: {selector: app=none}}}
---
apiVersion: chaos.kontiki.dev/v1
kind: Experiment
metadata: {name: long-names}
spec:
  duration: 2s
  schedule:
  - {fault: pod-pause, where: {pods: {selector: app=web}}, for: 1s}
  - {fault: pod-partition, where: {pods: {selector: app=none}}}
  - {fault: {pod-loss: {percent: 20}}, where: {pods: {selector: app=none}}}
  - {fault: {pod-delay: {by: 10ms}}, where: {pods: {selector: app=none}}}
  - {fault: pod-bandwidth, where: {pods: {selector: app=none}}}
