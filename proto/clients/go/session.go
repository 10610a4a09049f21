package kontiki

import (
	"context"
	"sync"
	"time"
)

// A session holds the pool for the current credentials.
type session struct {
	config Config
	// maskedTypes has, for each maskedType, whether it drops the marker of a partial object.
	maskedTypes sync.Map

	// lock guards the fields below. It is a channel, so that a call can stop waiting for a
	// credential plugin that another call runs.
	lock    chan struct{}
	pool    *pool // nil once the session is closed
	expires time.Time
}

func newSession(ctx context.Context, config Config) (*session, error) {
	s := &session{config: config, lock: make(chan struct{}, 1)}
	return s, s.reload(ctx)
}

// currentPool reloads the credentials first if they have expired, or are those of rejected.
func (s *session) currentPool(ctx context.Context, rejected *pool) (*pool, error) {
	select {
	case s.lock <- struct{}{}:
		defer func() { <-s.lock }()
	case <-ctx.Done():
		return nil, ctx.Err()
	}
	if s.pool == nil {
		return nil, ErrClosed
	}
	hasExpired := !s.expires.IsZero() && time.Now().After(s.expires)
	if hasExpired || s.pool == rejected {
		if err := s.reload(ctx); err != nil {
			return nil, err
		}
	}
	return s.pool, nil
}

func (s *session) reload(ctx context.Context) error {
	loaded, expires, err := loadCredentials(ctx, &s.config)
	if err != nil {
		return err
	}
	if s.pool == nil || s.pool.credentials != loaded {
		next, err := newPool(&s.config, loaded)
		if err != nil {
			return err
		}
		// The calls and watches in flight fail, and then continue in the new pool.
		s.setPool(next)
	}
	s.expires = expires
	return nil
}

func (s *session) setPool(next *pool) {
	if s.pool != nil {
		s.pool.close()
	}
	s.pool = next
}

func (s *session) close() {
	s.lock <- struct{}{}
	defer func() { <-s.lock }()
	s.setPool(nil)
}
