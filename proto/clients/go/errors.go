package kontiki

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"strconv"
	"time"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// ErrClosed is the error of a call or a watch whose client has been closed.
var ErrClosed = errors.New("the client is closed")

// A StatusError is a failed call, with the fields of its Kubernetes Status.
type StatusError struct {
	Code    codes.Code
	Message string
	// Reason is, for example, "NotFound" or "Conflict". It is empty if no server sent the error.
	Reason string
	// HTTPStatus is what the REST API would have returned, or 0 if no server sent the error.
	HTTPStatus int
	// Causes lists the invalid fields.
	Causes []Cause
	// RetryAfter is how long the server asks the client to wait, or 0.
	RetryAfter time.Duration
}

// A Cause describes one invalid field.
type Cause struct {
	Field   string
	Message string
}

func (e *StatusError) Error() string {
	if e.Reason == "" {
		return e.Code.String() + ": " + e.Message
	}
	return e.Reason + ": " + e.Message
}

// Is makes a call that has timed out match [context.DeadlineExceeded].
func (e *StatusError) Is(target error) bool {
	return target == context.DeadlineExceeded && e.Code == codes.DeadlineExceeded
}

// Reason returns the Kubernetes reason of an error, such as "NotFound", or "" if it has none.
func Reason(err error) string {
	return statusOf(err).Reason
}

// statusOf returns the StatusError in err's chain, or an empty one.
func statusOf(err error) *StatusError {
	var found *StatusError
	if errors.As(err, &found) {
		return found
	}
	return &StatusError{}
}

func localError(code codes.Code, format string, args ...any) error {
	return &StatusError{Code: code, Message: fmt.Sprintf(format, args...)}
}

// fromGRPC converts an error of grpc-go.
func fromGRPC(err error) *StatusError {
	source := status.Convert(err)
	result := &StatusError{Code: source.Code(), Message: source.Message()}
	for _, detail := range source.Details() {
		switch detail := detail.(type) {
		case *errdetails.ErrorInfo:
			result.Reason = detail.Reason
			if number, err := strconv.Atoi(detail.Metadata["http"]); err == nil {
				result.HTTPStatus = number
			}
		case *errdetails.BadRequest:
			for _, violation := range detail.FieldViolations {
				result.Causes = append(result.Causes, Cause{violation.Field, violation.Description})
			}
		case *errdetails.RetryInfo:
			result.RetryAfter = detail.RetryDelay.AsDuration()
		}
	}
	return result
}

// isTransient reports whether the same request can succeed later, or at another server.
func (e *StatusError) isTransient() bool {
	switch e.Code {
	case codes.Unavailable:
		return true
	case codes.Canceled, codes.Internal, codes.Unknown:
		// gRPC also reports a broken connection with these codes.
		return e.HTTPStatus == 0
	default:
		return e.isThrottled()
	}
}

func (e *StatusError) isThrottled() bool {
	return e.HTTPStatus == http.StatusTooManyRequests
}
