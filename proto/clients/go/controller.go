package kontiki

import (
	"context"
	"time"
)

const (
	minReconcileBackoff = 50 * time.Millisecond
	maxReconcileBackoff = time.Minute
)

// A Controller turns the changes of watched objects into calls of a reconcile function.
type Controller struct {
	// Queue has the keys to reconcile. To be called again after a delay, add the key.
	Queue *WorkQueue

	logger    Logger
	informers []func(context.Context) error
}

// NewController returns a controller that logs to the client's logger.
func NewController(client *Client) *Controller {
	return &Controller{Queue: NewWorkQueue(), logger: client.session.config.Logger}
}

// AddWatch caches a watch's objects while the controller runs. A change queues the object's own key.
// Call it before [Controller.Run].
func AddWatch[T any](c *Controller, watch *Watch[T]) *Informer[T] {
	return AddMappedWatch(c, watch, func(key Key, _ *T) []Key { return []Key{key} })
}

// AddMappedWatch is like [AddWatch], but a change queues the keys for the old and for the new
// object, such as those of their owners.
func AddMappedWatch[T any](c *Controller, watch *Watch[T], keys func(Key, *T) []Key) *Informer[T] {
	informer := NewInformer(watch, func(key Key, before, after *T) {
		for _, object := range []*T{before, after} {
			if object == nil {
				continue
			}
			for _, mapped := range keys(key, object) {
				c.Queue.Add(mapped, 0)
			}
		}
	})
	c.informers = append(c.informers, informer.Run)
	return informer
}

// Run reconciles one key at a time. If reconcile fails, the error is logged and the key is retried
// with backoff. Run returns nil when ctx is done, or the error of a watch that cannot continue.
func (c *Controller) Run(ctx context.Context, reconcile func(context.Context, Key) error) error {
	work := func(ctx context.Context) error { return c.work(ctx, reconcile) }
	if err := race(ctx, append(c.informers, work)...); ctx.Err() == nil {
		return err
	}
	return nil
}

func (c *Controller) work(ctx context.Context, reconcile func(context.Context, Key) error) error {
	failures := map[Key]int{}
	for {
		key, err := c.Queue.Next(ctx)
		if err != nil {
			return err
		}
		if err := reconcile(ctx, key); err == nil {
			delete(failures, key)
		} else if ctx.Err() == nil {
			failures[key]++
			delay := exponential(minReconcileBackoff, maxReconcileBackoff, failures[key])
			c.logger.Warn("cannot reconcile; retrying", "key", key, "delay", delay, "error", err)
			c.Queue.Add(key, delay)
		}
	}
}

// race runs tasks concurrently, and returns the first result once it has stopped the other tasks.
func race(ctx context.Context, tasks ...func(context.Context) error) error {
	ctx, cancel := context.WithCancel(ctx)
	results := make(chan error, len(tasks))
	for _, task := range tasks {
		go func(task func(context.Context) error) { results <- task(ctx) }(task)
	}
	first := <-results
	cancel()
	for range tasks[1:] {
		<-results
	}
	return first
}
