//go:build !go1.21

package kontiki

import "log"

// stdLogger replaces log/slog, which Debian 12's Go 1.19 lacks.
type stdLogger struct{}

func defaultLogger() Logger { return stdLogger{} }

func (stdLogger) Info(message string, args ...any) { log.Println("INFO", message, args) }
func (stdLogger) Warn(message string, args ...any) { log.Println("WARN", message, args) }
