package kontiki

import (
	"context"
	"fmt"
	"io"
	"math/bits"

	"github.com/kontiki/kontiki/proto/clients/go/apiv1"
	"google.golang.org/grpc/codes"
)

// An EventType says what an [Event] reports.
type EventType string

// The types of events.
const (
	Added    EventType = "ADDED"
	Modified EventType = "MODIFIED"
	Deleted  EventType = "DELETED"
	// Reset announces all existing objects as Added, followed by Synced.
	Reset EventType = "RESET"
	// Synced means that objects that have not been added since Reset no longer exist.
	Synced EventType = "SYNCED"
)

// An Event is a change of a watched object. Reset and Synced have no key and no object.
type Event[T any] struct {
	Type   EventType
	Key    Key
	Object *T

	objectRevision int64
}

// A Watch delivers the changes of a selection. It outlives connections, servers and compactions.
type Watch[T any] struct {
	api       API[T]
	selection Selection
	revision  int64
	failures  int
}

// Watch returns a watch that starts with all existing objects. It connects when it is run.
func (a API[T]) Watch(selection Selection) *Watch[T] {
	return &Watch[T]{api: a, selection: selection}
}

// After returns a watch that skips the existing objects, and delivers the changes after a revision.
func (w *Watch[T]) After(revision int64) *Watch[T] {
	return &Watch[T]{api: w.api, selection: w.selection, revision: revision}
}

// Revision returns where the watch would resume, or 0 until it has delivered all existing objects.
// During Run, only the handler may call it.
func (w *Watch[T]) Revision() int64 {
	return w.revision
}

// Run calls handle for each event. It returns the error of ctx, an error of handle, or one that a
// retry cannot cure. Running the watch again resumes it.
func (w *Watch[T]) Run(ctx context.Context, handle func(Event[T]) error) error {
	for {
		var handlerErr error
		err := w.stream(ctx, func(event Event[T]) error {
			handlerErr = handle(event)
			return handlerErr
		})
		if handlerErr != nil {
			return handlerErr
		}
		if err := w.prepareRetry(ctx, err); err != nil {
			return err
		}
	}
}

func (w *Watch[T]) prepareRetry(ctx context.Context, cause error) error {
	failure := statusOf(cause)
	switch {
	case ctx.Err() != nil:
		return ctx.Err()
	case failure.Code == codes.OutOfRange && failure.HTTPStatus != 0:
		w.revision = 0
	case !failure.isTransient():
		return cause
	}
	w.failures++
	// Each attempt fails during an outage, so only the 1st, 2nd, 4th and so on are logged.
	if bits.OnesCount(uint(w.failures)) == 1 {
		w.api.client.session.config.Logger.Warn("watch failed; retrying", "resource", w.api.resource.Resource, "error", cause)
	}
	sleep(ctx, retryDelay(failure, w.failures))
	return ctx.Err()
}

// stream delivers the events of one server, and returns why it has stopped.
func (w *Watch[T]) stream(ctx context.Context, handle func(Event[T]) error) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	opened, err := w.open(ctx)
	if err != nil {
		return err
	}
	for needsReset := w.revision == 0; ; needsReset = false {
		response := &apiv1.WatchResponse{}
		if err := opened.receive(ctx, response); err == io.EOF {
			return localError(codes.Unavailable, "the server ended the watch")
		} else if err != nil {
			return err
		}
		w.failures = 0
		if needsReset {
			if err := handle(Event[T]{Type: Reset}); err != nil {
				return err
			}
		}
		if err := w.deliver(response, handle); err != nil {
			return err
		}
	}
}

func (w *Watch[T]) open(ctx context.Context) (*stream, error) {
	r, err := w.api.collectionRequest("Watch", w.selection.Fields, &apiv1.WatchRequest{
		Resource:      w.api.resource,
		Namespace:     w.selection.Namespace,
		LabelSelector: w.selection.LabelSelector,
		FieldSelector: w.selection.FieldSelector,
		AfterRevision: w.revision,
		Bookmarks:     true,
	})
	if err != nil {
		return nil, err
	}
	return w.api.client.session.open(ctx, r)
}

func (w *Watch[T]) deliver(response *apiv1.WatchResponse, handle func(Event[T]) error) (err error) {
	wasSynced := w.revision != 0
	defer func() {
		// An event that was not handled is delivered again when the watch resumes.
		if err == nil && response.Revision != 0 {
			w.revision = response.Revision
		}
	}()
	switch response.Type {
	case apiv1.EventType_BOOKMARK:
		if wasSynced {
			return nil
		}
		return handle(Event[T]{Type: Synced})
	case apiv1.EventType_ADDED, apiv1.EventType_MODIFIED, apiv1.EventType_DELETED:
		event := Event[T]{Type: EventType(response.Type.String()), objectRevision: response.Object.GetRevision()}
		if event.Key, err = keyOf(response.Object.GetRaw()); err != nil {
			return err
		}
		if event.Object, err = decode[T](response.Object); err != nil {
			return err
		}
		return handle(event)
	default:
		return fmt.Errorf("the watch has the unknown event type %v: upgrade this client", response.Type)
	}
}
