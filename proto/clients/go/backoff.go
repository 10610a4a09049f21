package kontiki

import (
	"context"
	"math/rand"
	"time"
)

const (
	minRetryDelay = 40 * time.Millisecond
	maxRetryDelay = 500 * time.Millisecond
)

// retryDelay returns how long to wait after a number of consecutive failed attempts.
func retryDelay(last *StatusError, failures int) time.Duration {
	if last.isThrottled() && last.RetryAfter > 0 {
		return last.RetryAfter
	}
	half := exponential(minRetryDelay, maxRetryDelay, failures) / 2
	return half + time.Duration(rand.Int63n(int64(half)))
}

// exponential returns delay after the first failure, and doubles it with each further one.
func exponential(delay, limit time.Duration, failures int) time.Duration {
	for ; failures > 1; failures-- {
		if delay *= 2; delay >= limit {
			return limit
		}
	}
	return delay
}

// sleep waits, and returns false as soon as ctx is done.
func sleep(ctx context.Context, delay time.Duration) bool {
	timer := time.NewTimer(delay)
	defer timer.Stop()
	select {
	case <-timer.C:
	case <-ctx.Done():
	}
	return ctx.Err() == nil
}
