package kontiki

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"time"
)

type lease struct {
	Metadata struct {
		Key
		ResourceVersion string `json:"resourceVersion,omitempty"`
	} `json:"metadata"`
	Spec leaseSpec `json:"spec"`
}

// leaseSpec is client-go's record of an election. Its times are never compared with a clock.
type leaseSpec struct {
	HolderIdentity       string `json:"holderIdentity"`
	LeaseDurationSeconds int64  `json:"leaseDurationSeconds"`
	AcquireTime          string `json:"acquireTime"`
	RenewTime            string `json:"renewTime"`
	LeaseTransitions     int64  `json:"leaseTransitions"`
}

// A candidate acquires, renews and releases a Lease for one term.
type candidate struct {
	Election
	key     Key
	leases  API[lease]
	session *session
	logger  Logger

	observed   leaseSpec
	observedAt time.Time

	fence     *fence    // set once the Lease is acquired
	renewedAt time.Time // when the last successful write of the Lease was sent
}

func newCandidate(client *Client, election Election) *candidate {
	return &candidate{
		Election: election,
		key:      Key{election.Namespace, election.Name},
		leases:   NewAPI[lease](client, "coordination.k8s.io/v1", "leases"),
		session:  client.session,
		logger:   client.session.config.Logger,
	}
}

func microTime() string {
	return time.Now().UTC().Format("2006-01-02T15:04:05.000000Z")
}

func (c *candidate) durationSeconds() int64       { return int64(c.LeaseDuration / time.Second) }
func (c *candidate) renewDeadline() time.Duration { return c.LeaseDuration * 2 / 3 }

func (c *candidate) acquire(ctx context.Context) error {
	c.logger.Info("waiting for the lease", "lease", c.key, "identity", c.Identity)
	for {
		err := c.tryAcquire(ctx)
		switch failure := statusOf(err); {
		case c.fence != nil:
			c.logger.Info("acquired the lease", "lease", c.key, "identity", c.Identity)
			return nil
		case err == nil, failure.HTTPStatus == http.StatusConflict:
			// Another replica holds the Lease, or was faster.
		case errors.Is(err, context.DeadlineExceeded), failure.isThrottled(), failure.HTTPStatus >= 500:
			c.logger.Warn("cannot acquire the lease; retrying", "lease", c.key, "error", err)
		default:
			return err
		}
		if !sleep(ctx, c.RetryPeriod) {
			return ctx.Err()
		}
	}
}

func (c *candidate) tryAcquire(ctx context.Context) error {
	current, err := c.leases.Get(ctx, c.key)
	if Reason(err) == "NotFound" {
		return c.take(ctx, nil)
	} else if err != nil {
		return err
	}
	if current.Spec != c.observed {
		c.observed = current.Spec
		c.observedAt = time.Now()
	}
	// A holder with this replica's identity is another process, and gets the same time.
	duration := time.Duration(c.observed.LeaseDurationSeconds) * time.Second
	if c.observed.HolderIdentity != "" && time.Since(c.observedAt) < duration {
		return nil
	}
	return c.take(ctx, current)
}

// take starts a term, unless the Lease has changed since current. If that is nil, it creates one.
func (c *candidate) take(ctx context.Context, current *lease) (err error) {
	// An acquisition that takes longer would leave no time for the first renewal.
	ctx, cancel := context.WithTimeout(ctx, c.renewDeadline()/2)
	defer cancel()
	now := microTime()
	next := lease{Spec: leaseSpec{HolderIdentity: c.Identity, LeaseDurationSeconds: c.durationSeconds(), AcquireTime: now, RenewTime: now}}
	c.renewedAt = time.Now()
	if current == nil {
		next.Metadata.Key = c.key
		_, err = c.leases.Create(ctx, next)
	} else {
		next.Metadata = current.Metadata
		next.Spec.LeaseTransitions = current.Spec.LeaseTransitions + 1
		_, err = c.leases.Patch(ctx, c.key, MergePatch, next)
	}
	if err == nil {
		c.fence = &fence{lease: c.leases.Ref(c.key), term: next.Spec}
	}
	return err
}

// keepRenewing returns ErrLeaseLost, or nil when ctx is done.
func (c *candidate) keepRenewing(ctx context.Context) error {
	for sent := c.renewedAt; sleep(ctx, c.RetryPeriod-time.Since(sent)); {
		sent = time.Now()
		deadline := c.renewedAt.Add(c.renewDeadline())
		switch err := c.renew(ctx, deadline); {
		case err == nil:
			c.renewedAt = sent
		case ctx.Err() != nil:
			return nil
		case errors.Is(err, ErrLeaseLost):
			return err
		case time.Until(deadline) < c.RetryPeriod:
			return c.fence.lost(fmt.Sprintf("cannot renew it within %v: %v", c.renewDeadline(), err))
		default:
			c.logger.Warn("cannot renew the lease; retrying", "lease", c.key, "error", err)
		}
	}
	return nil
}

func (c *candidate) renew(ctx context.Context, deadline time.Time) error {
	ctx, cancel := context.WithDeadline(ctx, deadline)
	defer cancel()
	return c.fence.updateLease(ctx, c.session, map[string]any{"renewTime": microTime(), "leaseDurationSeconds": c.durationSeconds()})
}

// release lets another replica take the Lease at once.
func (c *candidate) release() {
	ctx, cancel := context.WithTimeout(context.Background(), c.renewDeadline())
	defer cancel()
	released := map[string]any{"holderIdentity": "", "renewTime": microTime(), "leaseDurationSeconds": 1}
	if err := c.fence.updateLease(ctx, c.session, released); err != nil {
		c.logger.Warn("cannot release the lease", "lease", c.key, "error", err)
	}
}
