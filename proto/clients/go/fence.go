package kontiki

import (
	"context"
	"encoding/json"
	"fmt"
	"strings"

	"github.com/kontiki/kontiki/proto/clients/go/apiv1"
)

const maxFencedWrites = 499

// A fence is the condition that a Lease still records one leader's term.
//
// It is a dry run of a JSON patch that only tests fields. A check of the Lease's revision would
// fail after each renewal, and change the request between the retries of one idempotency key.
type fence struct {
	lease *apiv1.ObjectRef
	term  leaseSpec
}

type patchOperation struct {
	Op    string `json:"op"`
	Path  string `json:"path"`
	Value any    `json:"value"`
}

// patch returns a request that sets fields of the Lease's spec, and fails if the term has ended.
func (f *fence) patch(fields map[string]any) (*apiv1.PatchRequest, error) {
	operations := []patchOperation{
		{"test", "/spec/holderIdentity", f.term.HolderIdentity},
		{"test", "/spec/acquireTime", f.term.AcquireTime},
		{"test", "/spec/leaseTransitions", f.term.LeaseTransitions},
	}
	for name, value := range fields {
		operations = append(operations, patchOperation{"add", "/spec/" + name, value})
	}
	raw, err := json.Marshal(operations)
	return &apiv1.PatchRequest{Ref: f.lease, Type: JSONPatch, Patch: raw}, err
}

// updateLease sets fields of the Lease's spec, or fails with ErrLeaseLost.
func (f *fence) updateLease(ctx context.Context, s *session, fields map[string]any) error {
	patch, err := f.patch(fields)
	if err != nil {
		return err
	}
	if err = s.write(ctx, "Patch", patch, &apiv1.Object{}); isFailedTest(err) {
		return f.lost("it has been taken over or deleted")
	}
	return err
}

func (f *fence) transact(ctx context.Context, s *session, transaction *apiv1.TransactRequest) (*apiv1.TransactResponse, error) {
	if len(transaction.Writes) > maxFencedWrites {
		return nil, fmt.Errorf("a leader's transaction can have at most %d writes, because its fence is one more", maxFencedWrites)
	}
	condition, err := f.patch(nil)
	if err != nil {
		return nil, err
	}
	condition.Options = &apiv1.WriteOptions{DryRun: true}
	// The condition is last, so that the server reads the Lease after any slow admission webhook.
	writes := append([]*apiv1.Write(nil), transaction.Writes...)
	writes = append(writes, &apiv1.Write{Write: &apiv1.Write_Patch{Patch: condition}})
	response := &apiv1.TransactResponse{}
	err = s.write(ctx, "Transact", &apiv1.TransactRequest{Writes: writes, Options: transaction.Options}, response)
	// The error of a transaction starts with the object that has caused it. That can also be a
	// Lease of another namespace, so the condition is tried again by itself.
	isAboutLease := strings.HasPrefix(statusOf(err).Message, fmt.Sprintf("leases.coordination.k8s.io %q", f.lease.Name))
	switch {
	case isAboutLease && isFailedTest(err) && s.write(ctx, "Patch", condition, &apiv1.Object{}) != nil:
		return nil, f.lost("it has been taken over or deleted")
	case err != nil:
		return nil, err
	case len(response.Objects) != len(writes):
		return nil, fmt.Errorf("the server returned %d results for %d writes", len(response.Objects), len(writes))
	}
	response.Objects = response.Objects[:len(transaction.Writes)]
	return response, nil
}

func isFailedTest(err error) bool {
	return Reason(err) == "Invalid" || Reason(err) == "NotFound"
}

func (f *fence) lost(cause string) error {
	return fmt.Errorf("%w %s/%s: %s", ErrLeaseLost, f.lease.Namespace, f.lease.Name, cause)
}

// isGone derives from a deleted object what a DeleteResponse says, and a transaction does not.
func isGone(deleted *apiv1.Object) (bool, error) {
	object, err := decode[struct {
		Metadata struct {
			DeletionTimestamp          string
			DeletionGracePeriodSeconds int64
			Finalizers                 []string
		}
	}](deleted)
	if err != nil {
		return false, err
	}
	metadata := object.Metadata
	// A Namespace has further finalizers in its spec.
	waits := len(metadata.Finalizers) > 0 || metadata.DeletionGracePeriodSeconds > 0 || deleted.Kind == "Namespace"
	return metadata.DeletionTimestamp == "" || !waits, nil
}
