package kontiki

import (
	"context"
	"crypto/rand"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"
)

// A request is a call of a method of kontiki.api.v1.Resources.
type request struct {
	method   string
	message  proto.Message
	metadata []string // alternating keys and values
}

// write is like call, with one idempotency key for all attempts.
func (s *session) write(ctx context.Context, method string, message, response proto.Message) error {
	key, err := randomHex(16)
	if err != nil {
		return err
	}
	return s.call(ctx, request{method, message, []string{"idempotency-key", key}}, response)
}

func randomHex(bytes int) (string, error) {
	random := make([]byte, bytes)
	if _, err := rand.Read(random); err != nil {
		return "", fmt.Errorf("cannot get random numbers: %w", err)
	}
	return hex.EncodeToString(random), nil
}

// call sends a request until it succeeds, fails permanently, or its deadline has passed.
func (s *session) call(ctx context.Context, r request, response proto.Message) error {
	ctx, cancel := context.WithTimeout(ctx, s.config.Timeout)
	defer cancel()
	deadline, _ := ctx.Deadline()
	cause := ""
	for failures := 1; ; failures++ {
		err := s.attempt(ctx, r, response)
		failure := statusOf(err)
		if err == nil || !failure.isTransient() && ctx.Err() == nil {
			return err
		}
		if cause == "" || ctx.Err() == nil {
			cause = err.Error()
		}
		delay := retryDelay(failure, failures)
		if failure.isThrottled() && delay >= time.Until(deadline) {
			return err
		}
		if !sleep(ctx, delay) {
			break
		}
	}
	if errors.Is(ctx.Err(), context.Canceled) {
		return ctx.Err()
	}
	return localError(codes.DeadlineExceeded, "no server completed %s in time; last error: %s", r.method, cause)
}

// attempt sends a request to one server, and merges all its messages into response. So a list that
// breaks off starts again.
func (s *session) attempt(ctx context.Context, r request, response proto.Message) error {
	proto.Reset(response)
	opened, err := s.open(ctx, r)
	if err != nil {
		return err
	}
	for {
		part := response.ProtoReflect().New().Interface()
		if err := opened.receive(ctx, part); err == io.EOF {
			return nil
		} else if err != nil {
			return err
		}
		proto.Merge(response, part)
	}
}

// A stream is a call at one server. On the wire, a unary response is a stream of one message.
type stream struct {
	session    *session
	pool       *pool
	grpc       grpc.ClientStream
	hasHeaders bool
}

// open starts a call. It lasts until receive fails or ctx is done.
func (s *session) open(ctx context.Context, r request) (*stream, error) {
	// grpc-go reports this with the same code as a broken connection, which would be retried.
	if _, err := proto.Marshal(r.message); err != nil {
		return nil, fmt.Errorf("cannot encode the %s request: %w", r.method, err)
	}
	current, err := s.currentPool(ctx, nil)
	if err != nil {
		return nil, err
	}
	conn, err := current.pick(ctx)
	if err != nil {
		return nil, err
	}
	ctx = current.credentials.outgoing(ctx, append([]string{"kontiki-failover", "true"}, r.metadata...)...)
	opened, err := conn.NewStream(ctx, &grpc.StreamDesc{ServerStreams: true}, "/kontiki.api.v1.Resources/"+r.method)
	if err != nil {
		return nil, fromGRPC(err)
	}
	// After io.EOF, receive returns the cause.
	if err := opened.SendMsg(r.message); err != nil && err != io.EOF {
		return nil, fromGRPC(err)
	}
	return &stream{session: s, pool: current, grpc: opened}, nil
}

// receive returns io.EOF after the last message.
func (s *stream) receive(ctx context.Context, message proto.Message) error {
	if err := s.grpc.RecvMsg(message); err == io.EOF {
		return err
	} else if err != nil {
		s.reportWarnings(s.grpc.Trailer())
		return s.explain(ctx, fromGRPC(err))
	}
	if !s.hasHeaders {
		s.hasHeaders = true
		headers, err := s.grpc.Header()
		if err != nil {
			return fromGRPC(err)
		}
		s.reportWarnings(headers)
	}
	return nil
}

// explain makes a rejection of the credentials transient if there are other ones by now.
func (s *stream) explain(ctx context.Context, failure *StatusError) error {
	if failure.Code != codes.Unauthenticated {
		return failure
	}
	current, err := s.session.currentPool(ctx, s.pool)
	if err != nil {
		return err
	}
	if current == s.pool {
		return failure
	}
	return localError(codes.Unavailable, "%v; the credentials have changed since", failure)
}

func (s *stream) reportWarnings(headers metadata.MD) {
	for _, text := range headers.Get("warning") {
		if config := &s.session.config; config.OnWarning != nil {
			config.OnWarning(text)
		} else {
			config.Logger.Warn(text)
		}
	}
}
