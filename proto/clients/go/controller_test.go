package kontiki

import (
	"context"
	"errors"
	"log/slog"
	"testing"
	"time"
)

func TestEachKeyIsDeliveredOnceAtItsEarliestTime(t *testing.T) {
	queue := NewWorkQueue()
	queue.Add(Key{Name: "never"}, time.Hour)
	queue.Add(Key{Name: "b"}, time.Hour)
	queue.Add(Key{Name: "a"}, -time.Second)
	queue.Add(Key{Name: "b"}, 0)
	queue.Add(Key{Name: "a"}, time.Hour)
	queue.Add(Key{Name: "c"}, 10*time.Millisecond)
	for _, name := range []string{"a", "b", "c"} {
		wantEqual(t, must(queue.Next(testContext(t))).Name, name)
	}
}

func TestKeyIsReconciledAgainAfterAnError(t *testing.T) {
	ctx, stop := context.WithCancel(testContext(t))
	controller := &Controller{Queue: NewWorkQueue(), logger: slog.Default()}
	controller.Queue.Add(Key{Name: "a"}, 0)
	calls := 0
	wantEqual(t, nil, controller.Run(ctx, func(context.Context, Key) error {
		if calls++; calls == 3 {
			stop()
		}
		return errors.New("failed")
	}))
	wantEqual(t, calls, 3)
}
