# A valid object of every built-in kind, for samples.rs. The key is "APIVERSION KIND".
#
# object: the object without its type. A stored kind is named "sample" unless it has a name.
# subresources: for each subresource except scale and the streams, a merge patch that changes the
#   object through it, or the object that is created at it.
# serverWritesStatus: a controller in the API server writes the status, at an unknown time. If it
#   also has a finalizer, give the object the finalizer example.com/a, so that it outlasts a delete.
#
# Times are from 2020. No sample may affect the requests for other kinds.

v1 Binding:
  object: {metadata: {name: sample}, target: {kind: Node, name: n1}}
v1 ComponentStatus:
  object: {metadata: {name: etcd-0}}
v1 ConfigMap:
  object: {data: {a: "1", empty: ""}, binaryData: {b: AAEC}, immutable: false}
v1 Endpoints:
  object: {subsets: [{addresses: [{ip: 10.1.2.3}], ports: [{port: 80}]}]}
v1 Event:
  object:
    involvedObject: {kind: Pod, namespace: default, name: a}
    reason: Pulled
    message: größe
    count: 2
    firstTimestamp: "2020-01-02T03:04:05Z"
v1 LimitRange:
  object: {spec: {limits: [{type: Container, max: {ephemeral-storage: 1Ti}}]}}
v1 Namespace:
  object: {}
  subresources:
    status: &conditions
      status:
        conditions:
        - {type: Tested, status: "True", reason: Tested, message: m, lastTransitionTime: "2020-01-02T03:04:05Z"}
    finalize: {spec: {finalizers: [example.com/a]}}
v1 Node:
  object: {spec: {unschedulable: true, podCIDR: 10.1.0.0/24, taints: [{key: a, effect: NoSchedule}]}}
  subresources:
    status: {status: {capacity: {cpu: 1500m, memory: 1Gi}, daemonEndpoints: {kubeletEndpoint: {Port: 1}}}}
v1 PersistentVolume:
  object: {spec: {capacity: {storage: 1Gi}, accessModes: [ReadWriteOnce], csi: {driver: a.example.com, volumeHandle: h}}}
  subresources:
    status: {status: {phase: Available}}
v1 PersistentVolumeClaim:
  object: {spec: {accessModes: [ReadWriteOnce], storageClassName: "", resources: {requests: {storage: 1Gi}}}}
  subresources:
    status: {status: {phase: Bound, capacity: {storage: 2Gi}}}
v1 Pod:
  object:
    spec:
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: 0
      securityContext: {runAsUser: 0}
      containers:
      - name: a
        image: a:1
        args: ["", b]
        env: [{name: A, valueFrom: {configMapKeyRef: {name: c, key: k, optional: true}}}]
        resources: {requests: {cpu: 100m}}
        readinessProbe: {httpGet: {port: http}}
        livenessProbe: {tcpSocket: {port: 80}}
      volumes: [{name: a, emptyDir: {}}, {name: b, configMap: {name: c, defaultMode: 0}}]
  subresources:
    binding: {target: {kind: Node, name: n1}}
    ephemeralcontainers: {spec: {ephemeralContainers: [{name: debug, image: "a:1", targetContainerName: a}]}}
    eviction: {deleteOptions: {gracePeriodSeconds: 0}}
    resize:
      spec:
        containers:
        - name: a
          image: a:1
          args: ["", b]
          env: [{name: A, valueFrom: {configMapKeyRef: {name: c, key: k, optional: true}}}]
          resources: {requests: {cpu: 200m}}
          readinessProbe: {httpGet: {port: http}}
          livenessProbe: {tcpSocket: {port: 80}}
    status: {status: {phase: Running, startTime: "2020-01-02T03:04:05Z"}}
v1 PodTemplate:
  object:
    template: &template
      metadata: {labels: {app: a}}
      spec: {containers: [{name: a, image: "a:1", ports: [{containerPort: 80}]}]}
v1 ReplicationController:
  object: {spec: {replicas: 0, template: *template}}
  subresources:
    status: &replicas {status: {replicas: 2, readyReplicas: 1}}
v1 ResourceQuota:
  object: {spec: {hard: {count/widgets.example.com: "5"}}}
  subresources:
    status: {status: {used: {count/widgets.example.com: "1"}}}
v1 Secret:
  object: {data: {a: AAEC}, stringData: {b: text}}
v1 Service:
  object: {spec: {clusterIP: 10.96.0.77, selector: {app: a}, ports: [{name: a, port: 80}, {name: b, port: 81, targetPort: http}]}}
  subresources:
    status: *conditions
v1 ServiceAccount:
  object: {automountServiceAccountToken: false, imagePullSecrets: [{name: a}]}
  subresources:
    token: {spec: {audiences: [a], expirationSeconds: 600}}

admissionregistration.k8s.io/v1 MutatingAdmissionPolicy:
  object:
    spec:
      matchConstraints:
        resourceRules: &rules
        - {apiGroups: [none.example.com], apiVersions: [v1], operations: [CREATE], resources: [widgets]}
      reinvocationPolicy: Never
      mutations: [{patchType: JSONPatch, jsonPatch: {expression: '[JSONPatch{op: "remove", path: "/a"}]'}}]
admissionregistration.k8s.io/v1 MutatingAdmissionPolicyBinding:
  object: {spec: {policyName: none}}
admissionregistration.k8s.io/v1 MutatingWebhookConfiguration:
  object: &webhooks
    webhooks:
    - name: a.example.com
      clientConfig: {service: {namespace: default, name: none}, caBundle: AAEC}
      rules: *rules
      sideEffects: None
      admissionReviewVersions: [v1]
admissionregistration.k8s.io/v1 ValidatingAdmissionPolicy:
  object: {spec: {matchConstraints: {resourceRules: *rules}, validations: [{expression: "true"}]}}
  serverWritesStatus: true
  subresources:
    status: *conditions
admissionregistration.k8s.io/v1 ValidatingAdmissionPolicyBinding:
  object: {spec: {policyName: none, validationActions: [Deny]}}
admissionregistration.k8s.io/v1 ValidatingWebhookConfiguration:
  object: *webhooks

apiextensions.k8s.io/v1 CustomResourceDefinition:
  object:
    metadata: {name: samples.example.com, finalizers: [example.com/a]}
    spec:
      group: example.com
      scope: Namespaced
      names: {plural: samples, kind: Sample}
      versions:
      - name: v1
        served: true
        storage: true
        subresources: {status: {}}
        schema:
          openAPIV3Schema:
            type: object
            properties:
              size: {type: number, minimum: 0, maximum: 1.5, default: 1}
              tags: {type: array, items: {type: string, enum: [a, b]}}
              map: {type: object, additionalProperties: {type: integer}}
              free: {x-kubernetes-preserve-unknown-fields: true}
  serverWritesStatus: true
  subresources:
    status: *conditions
apiregistration.k8s.io/v1 APIService:
  object:
    metadata: {name: v1.none.example.com}
    spec: {group: none.example.com, version: v1, groupPriorityMinimum: 1, versionPriority: 1}
  serverWritesStatus: true
  subresources:
    status: *conditions

apps/v1 ControllerRevision:
  object: {revision: 1, data: {a: [1, "b"]}}
apps/v1 DaemonSet:
  object: &workload {spec: {selector: {matchLabels: {app: a}}, template: *template}}
  subresources:
    status: {status: {numberReady: 1}}
apps/v1 Deployment:
  object: {spec: {replicas: 0, selector: {matchLabels: {app: a}}, template: *template, strategy: {rollingUpdate: {maxSurge: 0, maxUnavailable: 50%}}}}
  subresources:
    status: *replicas
apps/v1 ReplicaSet:
  object: *workload
  subresources:
    status: *replicas
apps/v1 StatefulSet:
  object: *workload
  subresources:
    status: *replicas

authentication.k8s.io/v1 SelfSubjectReview:
  object: {}
authentication.k8s.io/v1 TokenReview:
  object: {spec: {token: bobtoken}}
authorization.k8s.io/v1 LocalSubjectAccessReview:
  object:
    metadata: {namespace: default}
    spec: {user: bob, resourceAttributes: {namespace: default, verb: get, resource: pods}}
authorization.k8s.io/v1 SelfSubjectAccessReview:
  object: {spec: {nonResourceAttributes: {verb: get, path: /metrics}}}
authorization.k8s.io/v1 SelfSubjectRulesReview:
  object: {spec: {namespace: default}}
authorization.k8s.io/v1 SubjectAccessReview:
  object: {spec: {groups: ["system:masters"], extra: {a: [b, c]}, resourceAttributes: {verb: get, resource: pods}}}

autoscaling/v1 HorizontalPodAutoscaler:
  object: {spec: {scaleTargetRef: &target {apiVersion: apps/v1, kind: Deployment, name: a}, maxReplicas: 3, targetCPUUtilizationPercentage: 50}}
  subresources:
    status: &desired {status: {currentReplicas: 1, desiredReplicas: 2}}
autoscaling/v2 HorizontalPodAutoscaler:
  object:
    spec:
      scaleTargetRef: *target
      maxReplicas: 3
      metrics: [{type: Resource, resource: {name: memory, target: {type: AverageValue, averageValue: 1Gi}}}]
  subresources:
    status: *desired

batch/v1 CronJob:
  object:
    spec:
      schedule: "0 * * * *"
      jobTemplate: &job {spec: {backoffLimit: 0, template: {spec: {restartPolicy: Never, containers: [{name: a, image: "a:1"}]}}}}
  subresources:
    status: {status: {lastScheduleTime: "2020-01-02T03:04:05Z"}}
batch/v1 Job:
  object: *job
  subresources:
    status: {status: {active: 1, startTime: "2020-01-02T03:04:05Z"}}

certificates.k8s.io/v1 CertificateSigningRequest:
  object:
    spec:
      signerName: example.com/a
      usages: [client auth]
      request: LS0tLS1CRUdJTiBDRVJUSUZJQ0FURSBSRVFVRVNULS0tLS0KTUlIRk1HNENBUUF3RERFS01BZ0dBMVVFQXd3QllUQlpNQk1HQnlxR1NNNDlBZ0VHQ0NxR1NNNDlBd0VIQTBJQQpCT0VKUGVhRmJmR08zZUpYcys0SmF3WlZZRmZOZnBuQW01NkVBUmZJU2dPTkVQT0E2eEkwcWhwZUttQVpNL0trCmJFbm85S1duVCt5NmJTTk1veGF4b3R1Z0FEQUtCZ2dxaGtqT1BRUURBZ05IQURCRUFpQXhFTGxTNDVvdDVuUCsKUmd1WVIxQWs4cGhKQkllb2UxekFLQ0xVZFYxWm1nSWdNaGg5aTFLQmVUVERpNndiRkV5aWg0QUtuNGVvUlFCYgpkM2w0QkYxNklFdz0KLS0tLS1FTkQgQ0VSVElGSUNBVEUgUkVRVUVTVC0tLS0tCg==
  subresources:
    approval: {status: {conditions: [{type: Approved, status: "True"}]}}
    status: *conditions
certificates.k8s.io/v1 ClusterTrustBundle:
  object:
    spec:
      trustBundle: |
        -----BEGIN CERTIFICATE-----
        MIIBLjCB4aADAgECAhQt2RY885cQoTzvMdUHPCAVWmYBwTAFBgMrZXAwDDEKMAgG
        A1UEAwwBYTAgFw0yNjEyMjcxMjE4MDlaGA8yMTI2MTIwMzEyMTgwOVowDDEKMAgG
        A1UEAwwBYTAqMAUGAytlcAMhAIOeIeDeO70TdCeSE5tFwhPAi3Jtw/ecdONhXb3r
        GrF2o1MwUTAdBgNVHQ4EFgQUzXrhST2V78fL+YI6bLG5w6hnBfwwHwYDVR0jBBgw
        FoAUzXrhST2V78fL+YI6bLG5w6hnBfwwDwYDVR0TAQH/BAUwAwEB/zAFBgMrZXAD
        QQC3FJCZnsemep5qHiik0ZOanFsHM5zZ68UUiynnzbZH4e+xDQzAtv9EEZUSLVmL
        5H2v56RExJetVyuT+Mjm0R4B
        -----END CERTIFICATE-----
certificates.k8s.io/v1 PodCertificateRequest:
  object:
    spec:
      signerName: example.com/a
      podName: p
      podUID: "1"
      serviceAccountName: default
      serviceAccountUID: "2"
      nodeName: n1
      nodeUID: "3"
      stubPKCS10Request: MH8wMwIBADAAMCowBQYDK2VwAyEAB/I1KRKYsdQ5iOwOds0+SwwxGz1uOxa6aoL/9wpaKXugADAFBgMrZXADQQDw6tZGOsY0o9WjWvnKEVUnODOybffeO65fxQ1DXtD6iF3HMU5hUO/fqlGpetGHqHBD5SeZ7tOcoxWHCUhtmIIP
  subresources:
    status: {status: {conditions: [{type: Denied, status: "True", reason: Tested, message: m, lastTransitionTime: "2020-01-02T03:04:05Z"}]}}

coordination.k8s.io/v1 Lease:
  object: {spec: {holderIdentity: "", leaseTransitions: 0, renewTime: "2020-01-02T03:04:05.678901Z"}}
discovery.k8s.io/v1 EndpointSlice:
  object: {addressType: IPv4, endpoints: [{addresses: [10.1.2.3], conditions: {ready: false}}], ports: [{port: 80}]}
events.k8s.io/v1 Event:
  object:
    regarding: {kind: Pod, namespace: default, name: a}
    eventTime: "2020-01-02T03:04:05.678901Z"
    reportingController: example.com/a
    reportingInstance: a
    action: Pull
    reason: Pulled
    type: Normal

flowcontrol.apiserver.k8s.io/v1 FlowSchema:
  object:
    spec:
      priorityLevelConfiguration: {name: workload-low}
      rules:
      - subjects: [{kind: User, user: {name: none}}]
        nonResourceRules: [{verbs: [get], nonResourceURLs: [/a]}]
  serverWritesStatus: true
  subresources:
    status: *conditions
flowcontrol.apiserver.k8s.io/v1 PriorityLevelConfiguration:
  object: {spec: {type: Limited, limited: {nominalConcurrencyShares: 0, limitResponse: {type: Reject}}}}
  subresources:
    status: *conditions

networking.k8s.io/v1 IPAddress:
  object: {metadata: {name: 10.1.2.3}, spec: {parentRef: {group: example.com, resource: widgets, name: a}}}
networking.k8s.io/v1 Ingress:
  object:
    spec:
      rules:
      - {host: a.example.com, http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: a, port: {number: 80}}}}]}}
  subresources:
    status: {status: {loadBalancer: {ingress: [{ip: 10.1.2.3}]}}}
networking.k8s.io/v1 IngressClass:
  object: {spec: {controller: example.com/a}}
networking.k8s.io/v1 NetworkPolicy:
  object: {spec: {podSelector: {}, ingress: [{}, {from: [{namespaceSelector: {}}], ports: [{port: http}]}]}}
networking.k8s.io/v1 ServiceCIDR:
  object: {metadata: {finalizers: [example.com/a]}, spec: {cidrs: [10.200.0.0/24]}}
  serverWritesStatus: true
  subresources:
    status: *conditions

node.k8s.io/v1 RuntimeClass:
  object: {handler: a, overhead: {podFixed: {cpu: 10m}}}
policy/v1 PodDisruptionBudget:
  object: {spec: {minAvailable: 0, selector: {}}}
  subresources:
    status: {status: {expectedPods: 1, disruptedPods: {a: "2020-01-02T03:04:05Z"}}}

rbac.authorization.k8s.io/v1 ClusterRole:
  object: &role {rules: [{apiGroups: [""], resources: [pods], verbs: [get]}]}
rbac.authorization.k8s.io/v1 ClusterRoleBinding:
  object: &binding {roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: none}, subjects: [{kind: User, name: none}]}
rbac.authorization.k8s.io/v1 Role:
  object: *role
rbac.authorization.k8s.io/v1 RoleBinding:
  object: *binding

resource.k8s.io/v1 DeviceClass:
  object: {spec: {config: [{opaque: {driver: a.example.com, parameters: {a: 1}}}]}}
resource.k8s.io/v1 DeviceTaintRule:
  object: {spec: {deviceSelector: {driver: a.example.com}, taint: {key: example.com/a, effect: NoSchedule}}}
  subresources:
    status: *conditions
resource.k8s.io/v1 ResourceClaim:
  object: &claim {spec: {devices: {requests: [{name: a, exactly: {deviceClassName: a}}]}}}
  subresources:
    status: {status: {allocation: {devices: {results: [{request: a, driver: a.example.com, pool: p, device: d}]}}}}
resource.k8s.io/v1 ResourceClaimTemplate:
  object: {spec: *claim}
resource.k8s.io/v1 ResourceSlice:
  object:
    spec:
      driver: a.example.com
      nodeName: n1
      pool: {name: p, generation: 1, resourceSliceCount: 1}
      devices: [{name: d, attributes: {fast: {bool: false}}, capacity: {memory: {value: 1Gi}}}]

scheduling.k8s.io/v1 PriorityClass:
  object: {value: -5}

storage.k8s.io/v1 CSIDriver:
  object: {spec: {attachRequired: false}}
storage.k8s.io/v1 CSINode:
  object: {spec: {drivers: [{name: a.example.com, nodeID: n1, allocatable: {count: 0}}]}}
storage.k8s.io/v1 CSIStorageCapacity:
  object: {storageClassName: a, capacity: 1Gi, nodeTopology: {}}
storage.k8s.io/v1 StorageClass:
  object: {provisioner: a.example.com, parameters: {a: b}}
storage.k8s.io/v1 VolumeAttachment:
  object: {spec: {attacher: a.example.com, nodeName: n1, source: {persistentVolumeName: a}}}
  subresources:
    status: {status: {attached: true}}
storage.k8s.io/v1 VolumeAttributesClass:
  object: {driverName: a.example.com, parameters: {a: b}}
storagemigration.k8s.io/v1 StorageVersionMigration:
  # The server waits for a resource that it does not know, and writes no status meanwhile.
  object: {spec: {resource: {group: none.example.com, resource: widgets}}}
  subresources:
    status: *conditions
