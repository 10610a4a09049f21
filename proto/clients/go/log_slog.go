//go:build go1.21

package kontiki

import "log/slog"

func defaultLogger() Logger { return slog.Default() }
