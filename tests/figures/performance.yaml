# The measurements of docs/reference/performance.md. Each fills the region of its name.
#
# A row is `LABEL: PATH`. The path selects a number for each column from the command's JSON. Its steps are separated by
# dots, and apply to each element of an array:
#
#   key     a field                  key=value   only the objects that have this value
#   a|b     several fields           *           the elements of an array
#   MB      bytes as megabytes       length      the length of an array

- name: startup
  command: up --detach --runtime cri --servers 3 --nodes 2
  tables:
    - columns: [A new cluster, Run 1, Run 2, Run 3]
      rows:
        Seconds until it is ready: seconds
        Memory of the largest server, MB: server.resident_mb
        That server without the binary's pages, MB: server.anonymous_mb
        Memory of the largest agent, MB: agent.resident_mb
        That agent without the binary's pages, MB: agent.anonymous_mb

- name: leader-kill
  command: chaos real -o json --plan leader-kill --every 4s --duration 63s
  tables:
    - columns: [After `kill -9` of the leader, Median, Worst, Samples]
      rows: &failover
        Time to a new leader, ms: impact.leader_ms.p50|max|n
        Longest time without a write, ms: impact.write_gap_ms.p50|max|n

- name: leader-isolated
  command: chaos real -o json --plan leader-isolated --every 6s --duration 71s
  tables:
    - columns: [After a partition of the leader, Median, Worst, Samples]
      rows: *failover

- name: store
  command: >-
    bench etcd -o json --start --etcd $ETCD --duration 2s --run put:1,put:1000,get:1,get:1000,cas:100,watch:1000
  must_be_zero: cells.stores.runs.refused
  tables:
    - columns: [Three members, Kontiki, etcd, Ratio]
      rows:
        Median put latency with 1 client, ms: cells.workload=put.callers=1.stores.medians.p50_ms
        Puts per second with 1,000 clients: cells.workload=put.callers=1000.stores.medians.per_second
        Their p99 latency, ms: cells.workload=put.callers=1000.stores.medians.p99_ms
        CPU time per put, µs: cells.workload=put.callers=1000.stores.medians.cpu_s_per_million
        Bytes written to disk per put: cells.workload=put.callers=1000.stores.medians.written_bytes_per_op
        Median read latency with 1 client, ms: cells.workload=get.callers=1.stores.medians.p50_ms
        Reads per second with 1,000 clients: cells.workload=get.callers=1000.stores.medians.per_second
        Compare-and-swaps of 1 kB per second with 100 clients: cells.workload=cas.stores.medians.per_second
        Events per second to 1,000 watchers: cells.workload=watch.stores.medians.per_second
        Memory at the end, MB: cells.workload=watch.stores.medians.resident_mb

- name: store-restart
  command: bench etcd -o json --start --etcd $ETCD --members 1 --run restart:200000
  tables:
    - columns: ["One member with 200,000 keys, one run", Kontiki, etcd, Ratio]
      rows:
        Memory, MB: restarts.resident_bytes_before.MB
        Seconds from a restart to the first read: restarts.restart_seconds

- name: apiserver
  command: >-
    bench kube -o json --start --kube-apiserver $KUBE_APISERVER --etcd $ETCD
    --run create,get,patch,apply,protobuf-list,watch
  tables:
    - columns: [REST with protobuf, Kontiki, kube-apiserver, Ratio]
      rows:
        Creates per second: workloads.workload=create.per_second.*
        Their p99 latency, ms: workloads.workload=create.p99_ms.*
        Gets per second: workloads.workload=get.per_second.*
        Patches per second: workloads.workload=patch.per_second.*
        Server-side applies per second: workloads.workload=apply.per_second.*
        Listed objects per second: workloads.workload=protobuf-list.per_second.*
        Watch events per second: workloads.workload=watch.per_second.*
        Server CPU time per get, µs: workloads.workload=get.cpu_us.*
        Server CPU time per listed object, µs: workloads.workload=protobuf-list.cpu_us.*
        Server CPU time per watch event, µs: workloads.workload=watch.cpu_us.*
        Memory when empty, MB: memory_mb.before.*
        Memory at the end, MB: memory_mb.at the end.*

- name: apiserver-json
  command: >-
    bench kube -o json --start --kube-apiserver $KUBE_APISERVER --etcd $ETCD
    --encoding json --run create,get,patch,list,watch
  tables:
    - columns: [REST with JSON, Kontiki, kube-apiserver, Ratio]
      rows:
        Creates per second: workloads.workload=create.per_second.*
        Gets per second: workloads.workload=get.per_second.*
        Patches per second: workloads.workload=patch.per_second.*
        Listed objects per second: workloads.workload=list.per_second.*
        Watch events per second: workloads.workload=watch.per_second.*

- name: protocols
  command: bench kube -o json --start --run typed-get,typed-watch,list-size
  tables:
    - columns: [Kontiki, REST with JSON, REST with protobuf, gRPC]
      rows:
        Gets per CPU-second: protocols.server=measured.workload=typed-get.per_cpu_second
        Watch events per CPU-second: protocols.server=measured.workload=typed-watch.per_cpu_second
        Size of a list, MB: protocols.server=measured.fields=[].bytes.MB

- name: cluster
  command: >-
    bench cluster -o json --start --kube-apiserver $KUBE_APISERVER --etcd $ETCD --nodes 100 --run latency --probes 25
  tables:
    - columns: ["100 nodes, 3,000 pods", Kontiki, Kubernetes, Ratio]
      rows: &cluster
        Seconds until all pods run: phases.name=create.seconds
        CPU time per pod, ms: phases.name=create.cpu_ms_per_pod
        Peak memory, MB: phases.name=create.peak_megabytes
        p99 latency of writes meanwhile, ms: phases.name=create.write_p99_ms
        Pod startup afterwards, ms: phases.name=latency.pod_startup_p50_ms
        Network programming afterwards, ms: phases.name=latency.network_programming_p50_ms

- name: cluster-500
  command: bench cluster -o json --start --nodes 500 --run latency,restart --probes 25 --chart bench-cluster.svg
  tables:
    - columns: ["500 nodes, 15,000 pods", Kontiki]
      rows: *cluster
    - &restart
      columns: [After `kill -9` of the server, Kontiki]
      rows:
        Seconds until a new pod runs: phases.name=restart.seconds_until_new_pod_runs
        Nodes marked unreachable: phases.name=restart.nodes_marked_unreachable

- name: cluster-5000
  long: true
  command: >-
    bench cluster -o json --start --nodes 5000 --network-policies --run latency,restart --probes 25
    -- --node-heartbeat-interval 10s --node-monitor-grace-period 60s
  tables:
    - columns: ["5,000 nodes, 150,000 pods", Kontiki]
      rows: *cluster
    - *restart

- name: scheduler
  command: bench schedule -o json --nodes 5000 --pods 5000 --run plain,affinity,spread,preemption,load
  tables:
    - columns: ["5,000 nodes", Pods, Decisions per second]
      rows:
        Resource requests only: cases.case=plain.pods|pods_per_second
        Affinity by zone and anti-affinity by host: cases.case=affinity.pods|pods_per_second
        Spread over zones: cases.case=spread.pods|pods_per_second
        Every pod preempts another: cases.case=preemption.pods|pods_per_second
        The Deployments of a whole cluster: cases.case=load.pods|pods_per_second
