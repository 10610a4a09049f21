// Package kontiki is a thin client for Kontiki's gRPC API. It uses all servers of a kubeconfig,
// retries writes with idempotency keys, and resumes watches. For controllers, it has a cache, a work
// queue, and leader election with fenced writes.
//
// An object is any type that encoding/json maps to Kubernetes JSON: your own struct, one of
// k8s.io/api, or map[string]any.
//
//	client, err := kontiki.FromKubeconfig(ctx)
//	if err != nil {
//		return err
//	}
//	defer client.Close()
//	pods, err := kontiki.NewAPI[corev1.Pod](client, "v1", "pods").List(ctx, kontiki.Selection{})
//
// The manual is docs/how-to/grpc-clients.md in Kontiki's repository.
package kontiki
