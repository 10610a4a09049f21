package kontiki

import (
	"context"
	"errors"
	"fmt"
	"os"
	"time"
)

// ErrLeaseLost is the error of [Client.Lead], and of a leader's write, after the leader's term has
// ended. Test for it with [errors.Is].
var ErrLeaseLost = errors.New("lost the lease")

// An Election configures leader election on a Lease. Only Name is required.
type Election struct {
	// Name is the name of the Lease.
	Name string
	// Namespace defaults to the context's.
	Namespace string
	// Identity defaults to the host name with a random suffix.
	Identity string
	// LeaseDuration is how long the Lease must stay unchanged before another replica takes it. The
	// leader gives up after two thirds of it without a renewal. The default is 15 s.
	LeaseDuration time.Duration
	// RetryPeriod is the time between attempts to acquire or renew the Lease. The default is 2 s.
	RetryPeriod time.Duration
}

// Lead waits until this replica holds the Lease, calls work, and renews the Lease until work has
// returned. It then releases the Lease, and returns work's result. If ctx is done before this replica
// leads, Lead returns nil.
//
// The servers commit a write through leader only while this term lasts. If the Lease is lost, Lead
// cancels work's context, waits for it, and returns [ErrLeaseLost]. The client leader shares c's
// connections, so work must not close it.
func (c *Client) Lead(ctx context.Context, election Election, work func(ctx context.Context, leader *Client) error) error {
	if c.fence != nil {
		return errors.New("a leader's client cannot start another election: use the original client")
	}
	if err := election.complete(c.Namespace()); err != nil {
		return err
	}
	replica := newCandidate(c, election)
	if err := replica.acquire(ctx); err != nil {
		if ctx.Err() != nil {
			return nil
		}
		return fmt.Errorf("cannot acquire the lease %v: %w", replica.key, err)
	}
	workCtx, stopWork := context.WithCancel(ctx)
	defer stopWork()
	// Renewals outlast ctx, because work can need time to stop.
	renewCtx, stopRenewing := context.WithCancel(context.Background())
	defer stopRenewing()
	renewal := make(chan error, 1)
	go func() {
		renewal <- replica.keepRenewing(renewCtx)
		stopWork()
	}()
	err := work(workCtx, &Client{session: c.session, fence: replica.fence})
	stopRenewing()
	if lost := <-renewal; lost != nil {
		return withWorkError(lost, err)
	}
	replica.release()
	return err
}

func withWorkError(lost, err error) error {
	if err == nil || errors.Is(err, context.Canceled) || errors.Is(err, ErrLeaseLost) {
		return lost
	}
	return fmt.Errorf("%w; the leader then failed: %v", lost, err)
}

// Identity returns the holderIdentity of a leader's client, and "" for any other client.
func (c *Client) Identity() string {
	if c.fence == nil {
		return ""
	}
	return c.fence.term.HolderIdentity
}

// complete sets the defaults, and validates the result.
func (e *Election) complete(namespace string) (err error) {
	if e.Namespace == "" {
		e.Namespace = namespace
	}
	if e.LeaseDuration == 0 {
		e.LeaseDuration = 15 * time.Second
	}
	if e.RetryPeriod == 0 {
		e.RetryPeriod = 2 * time.Second
	}
	if e.LeaseDuration%time.Second != 0 || e.RetryPeriod < 0 || e.RetryPeriod > e.LeaseDuration/3 {
		return errors.New("the lease duration must be whole seconds, and at least three times the positive retry period")
	}
	if e.Identity == "" {
		e.Identity, err = defaultIdentity()
	}
	return err
}

func defaultIdentity() (string, error) {
	host, err := os.Hostname()
	if err != nil {
		return "", fmt.Errorf("cannot get the host name for the election's identity: %w", err)
	}
	suffix, err := randomHex(8)
	return host + "_" + suffix, err
}
