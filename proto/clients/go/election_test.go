package kontiki

import (
	"context"
	"errors"
	"fmt"
	"io"
	"testing"
	"time"
)

func leases(client *Client) API[lease] {
	return NewAPI[lease](client, "coordination.k8s.io/v1", "leases")
}

func eager(name string) Election {
	return Election{Name: name, LeaseDuration: time.Minute, RetryPeriod: 200 * time.Millisecond}
}

func TestLeaderWritesAcrossRenewalsAndReleases(t *testing.T) {
	t.Parallel()
	client := connect(t, "kontiki")
	key := Key{"default", "renewed"}
	var api API[object]
	wantEqual(t, io.EOF, client.Lead(testContext(t), eager(key.Name), func(ctx context.Context, leader *Client) error {
		api = configMaps(leader)
		must(api.Update(ctx, must(api.Create(ctx, "metadata: {name: renewed, finalizers: [example.com/a]}"))))
		for renewals := map[string]bool{}; len(renewals) < 4; {
			renewals[must(leases(client).Get(ctx, key)).Spec.RenewTime] = true
			must(api.Patch(ctx, key, MergePatch, object{"data": object{"a": microTime()}}))
		}
		wantEqual(t, must(api.Delete(ctx, key)), false)
		must(api.Create(ctx, "metadata: {name: gone}"))
		wantEqual(t, must(api.Delete(ctx, Key{"default", "gone"})), true)
		wantEqual(t, Reason(errorOf(api.Delete(ctx, Key{"default", "gone"}))), "NotFound")
		wantEqual(t, Reason(errorOf(leases(leader).Delete(ctx, Key{"kube-public", key.Name}))), "NotFound")
		return io.EOF
	}))
	wantEqual(t, must(leases(client).Get(testContext(t), key)).Spec.HolderIdentity, "")
	wantEqual(t, errors.Is(errorOf(api.Delete(testContext(t), key)), ErrLeaseLost), true)
}

func TestDeposedLeaderCannotWriteAndIsStopped(t *testing.T) {
	t.Parallel()
	ctx := testContext(t)
	client := connect(t, "kontiki")
	for i, takeover := range []string{"spec: {holderIdentity: other}", "spec: {leaseTransitions: 1}", ""} {
		key := Key{"default", fmt.Sprint("deposed-", i)}
		err := client.Lead(ctx, eager(key.Name), func(term context.Context, leader *Client) error {
			if takeover == "" {
				must(leases(client).Delete(ctx, key))
			} else {
				must(leases(client).Patch(ctx, key, MergePatch, takeover))
			}
			wantError(t, errorOf(configMaps(leader).Create(ctx, object{"metadata": key})), "lost the lease")
			<-term.Done()
			return nil
		})
		wantEqual(t, errors.Is(err, ErrLeaseLost), true)
		wantEqual(t, Reason(errorOf(configMaps(client).Get(ctx, key))), "NotFound")
	}
}

func TestLeaderThatCannotRenewIsStopped(t *testing.T) {
	t.Parallel()
	client := connect(t, "kontiki")
	election := Election{Name: "cut-off", LeaseDuration: 3 * time.Second, RetryPeriod: time.Second}
	wantError(t, client.Lead(testContext(t), election, func(term context.Context, _ *Client) error {
		client.Close()
		<-term.Done()
		return nil
	}), "cannot renew it")
}

func TestLeaseExpiresByTheCandidatesOwnClock(t *testing.T) {
	t.Parallel()
	client := connect(t, "kontiki")
	for _, year := range []string{"2001", "2201"} {
		key := Key{"default", year}
		spec := object{"holderIdentity": "other", "leaseDurationSeconds": 1, "renewTime": year + "-01-01T00:00:00.000000Z"}
		must(leases(client).Create(testContext(t), object{"metadata": key, "spec": spec}))
		start := time.Now()
		wantEqual(t, io.EOF, client.Lead(testContext(t), eager(year), func(ctx context.Context, _ *Client) error {
			wantEqual(t, time.Since(start) >= time.Second, true)
			wantEqual(t, must(leases(client).Get(ctx, key)).Spec.LeaseTransitions, 1)
			return io.EOF
		}))
	}
}
