package kontiki

import (
	"context"
	"errors"
	"sync"
)

// An Informer is a cache of objects that a watch keeps up to date. The objects are shared, so copy
// one to change it. Reads wait until the existing objects have arrived, and fail once Run has
// returned.
type Informer[T any] struct {
	watch    *Watch[T]
	onChange func(key Key, before, after *T)
	// listed collects the objects between Reset and Synced, while readers see the previous state.
	listed map[Key]cached[T]

	ready     chan struct{} // closed when the informer has synced or stopped
	readyOnce sync.Once

	mu      sync.RWMutex
	objects map[Key]cached[T]
	err     error
}

// The zero value is an object that does not exist.
type cached[T any] struct {
	object   *T
	revision int64
}

// NewInformer returns a cache for a watch. After each change, Run calls onChange, if it is not nil.
// There, nil means that the object did not or does not exist.
func NewInformer[T any](watch *Watch[T], onChange func(key Key, before, after *T)) *Informer[T] {
	return &Informer[T]{watch: watch, onChange: onChange, ready: make(chan struct{})}
}

// Run updates the cache until ctx is done or the watch cannot continue. Call it only once.
func (i *Informer[T]) Run(ctx context.Context) error {
	err := errors.New("an informer needs all objects: start its watch at revision 0")
	if i.watch.Revision() == 0 {
		err = i.watch.Run(ctx, i.handle)
	}
	i.mu.Lock()
	i.err = err
	i.mu.Unlock()
	i.markReady()
	return err
}

// Get returns an object, or nil if it does not exist.
func (i *Informer[T]) Get(ctx context.Context, key Key) (object *T, err error) {
	err = i.read(ctx, func() { object = i.objects[key].object })
	return object, err
}

// List returns all objects, in no particular order.
func (i *Informer[T]) List(ctx context.Context) (objects []*T, err error) {
	err = i.read(ctx, func() {
		for _, state := range i.objects {
			objects = append(objects, state.object)
		}
	})
	return objects, err
}

func (i *Informer[T]) read(ctx context.Context, read func()) error {
	select {
	case <-i.ready:
	case <-ctx.Done():
		return ctx.Err()
	}
	i.mu.RLock()
	defer i.mu.RUnlock()
	if i.err == nil {
		read()
	}
	return i.err
}

func (i *Informer[T]) markReady() {
	i.readyOnce.Do(func() { close(i.ready) })
}

func (i *Informer[T]) handle(event Event[T]) error {
	switch {
	case event.Type == Reset:
		i.listed = map[Key]cached[T]{}
	case event.Type == Synced:
		i.replace(i.listed)
		i.listed = nil
	case i.listed != nil:
		store(i.listed, event)
	default:
		before := i.objects[event.Key]
		i.mu.Lock()
		store(i.objects, event)
		i.mu.Unlock()
		i.notify(event.Key, before, i.objects[event.Key])
	}
	return nil
}

func store[T any](objects map[Key]cached[T], event Event[T]) {
	if event.Type == Deleted {
		delete(objects, event.Key)
	} else {
		objects[event.Key] = cached[T]{event.Object, event.objectRevision}
	}
}

func (i *Informer[T]) replace(objects map[Key]cached[T]) {
	previous := i.objects
	i.mu.Lock()
	i.objects = objects
	i.mu.Unlock()
	i.markReady()
	for key, after := range objects {
		i.notify(key, previous[key], after)
		delete(previous, key)
	}
	for key, before := range previous {
		i.notify(key, before, cached[T]{})
	}
}

func (i *Informer[T]) notify(key Key, before, after cached[T]) {
	hasChanged := before.revision != after.revision || (before.object == nil) != (after.object == nil)
	if hasChanged && i.onChange != nil {
		i.onChange(key, before.object, after.object)
	}
}
