package kontiki

import (
	"container/heap"
	"context"
	"math"
	"sync"
	"time"
)

// A WorkQueue delivers the keys that are due to one consumer. It holds each key at most once.
type WorkQueue struct {
	added chan struct{}

	mu    sync.Mutex
	byKey map[Key]*queued
	byDue dueHeap
}

type queued struct {
	key   Key
	due   time.Time
	index int // in byDue
}

// NewWorkQueue returns an empty queue.
func NewWorkQueue() *WorkQueue {
	return &WorkQueue{added: make(chan struct{}, 1), byKey: map[Key]*queued{}}
}

// Add makes a key due after a delay, unless it is due earlier. Any goroutine can call it.
func (q *WorkQueue) Add(key Key, delay time.Duration) {
	due := time.Now().Add(delay)
	q.mu.Lock()
	defer q.mu.Unlock()
	if item, ok := q.byKey[key]; !ok {
		q.byKey[key] = &queued{key: key, due: due, index: len(q.byDue)}
		heap.Push(&q.byDue, q.byKey[key])
	} else if due.Before(item.due) {
		item.due = due
		heap.Fix(&q.byDue, item.index)
	}
	select {
	case q.added <- struct{}{}:
	default:
	}
}

// Next waits until a key is due, and removes it. It fails only if ctx is done.
func (q *WorkQueue) Next(ctx context.Context) (Key, error) {
	for ctx.Err() == nil {
		key, wait := q.pop()
		if wait == 0 {
			return key, nil
		}
		timer := time.NewTimer(wait)
		select {
		case <-timer.C:
		case <-q.added:
		case <-ctx.Done():
		}
		timer.Stop()
	}
	return Key{}, ctx.Err()
}

// pop returns either a key that is due, or how long to wait for one.
func (q *WorkQueue) pop() (Key, time.Duration) {
	q.mu.Lock()
	defer q.mu.Unlock()
	if len(q.byDue) == 0 {
		return Key{}, math.MaxInt64
	}
	if wait := time.Until(q.byDue[0].due); wait > 0 {
		return Key{}, wait
	}
	key := heap.Pop(&q.byDue).(*queued).key
	delete(q.byKey, key)
	return key, 0
}

// dueHeap implements heap.Interface.
type dueHeap []*queued

func (h dueHeap) Len() int           { return len(h) }
func (h dueHeap) Less(i, j int) bool { return h[i].due.Before(h[j].due) }
func (h *dueHeap) Push(item any)     { *h = append(*h, item.(*queued)) }

func (h dueHeap) Swap(i, j int) {
	h[i], h[j] = h[j], h[i]
	h[i].index = i
	h[j].index = j
}

func (h *dueHeap) Pop() any {
	last := (*h)[len(*h)-1]
	*h = (*h)[:len(*h)-1]
	return last
}
