package kontiki

import (
	"errors"
	"fmt"
	"log/slog"
	"time"
)

const (
	defaultTimeout = 30 * time.Second
	// Servers keep an idempotency key for this long, so a later retry would not be safe.
	maxTimeout = 10 * time.Minute
)

// A Logger takes a message, and alternating keys and values. *slog.Logger implements it.
type Logger interface {
	Info(message string, args ...any)
	Warn(message string, args ...any)
}

// A Config is one context of a kubeconfig, and the settings of a client. [LoadConfig] returns one.
type Config struct {
	// Namespace is the context's namespace.
	Namespace string
	// Timeout limits each call, including its retries. The default is 30 s, and the maximum is 10
	// minutes. A call's context can set an earlier deadline.
	Timeout time.Duration
	// Logger reports retries and elections. The default is slog's default logger.
	Logger Logger
	// OnWarning receives the servers' warnings, possibly concurrently. By default, they are logged.
	OnWarning func(text string)

	servers       []string
	cluster, user *entry
}

// LoadConfig reads a context of a kubeconfig. If path is empty, it reads the files in $KUBECONFIG,
// or else ~/.kube/config, or else the kubeconfig of `kontiki up`. If contextName is empty, it uses
// the current context.
func LoadConfig(path, contextName string) (config Config, err error) {
	paths := []string{path}
	if path == "" {
		if paths, err = defaultPaths(); err != nil {
			return Config{}, err
		}
	}
	var merged kubeconfig
	for _, path := range paths {
		if err := merged.merge(path); err != nil {
			return Config{}, fmt.Errorf("cannot read the kubeconfig %s: %w", path, err)
		}
	}
	if contextName == "" {
		contextName = merged.currentContext
	}
	if contextName == "" {
		return Config{}, errors.New("the kubeconfig has no current-context: name a context")
	}
	return configOf(&merged, contextName)
}

func configOf(merged *kubeconfig, contextName string) (Config, error) {
	selected, err := merged.find("context", contextName)
	if err != nil {
		return Config{}, err
	}
	config := Config{Namespace: "default", Timeout: defaultTimeout, Logger: slog.Default()}
	if selected.has("namespace") {
		config.Namespace = selected.text("namespace")
	}
	if config.cluster, err = merged.find("cluster", selected.text("cluster")); err != nil {
		return Config{}, err
	}
	if config.user, err = merged.find("user", selected.text("user")); err != nil {
		return Config{}, err
	}
	config.servers, err = merged.servers(config.cluster)
	return config, err
}

func (c *Config) validate() error {
	switch {
	case len(c.servers) == 0:
		return errors.New("the Config has no servers: get one from LoadConfig")
	case c.Logger == nil:
		return errors.New("the Config has no Logger")
	case c.Timeout <= 0 || c.Timeout > maxTimeout:
		return fmt.Errorf("the timeout must be above 0 and at most %v", maxTimeout)
	}
	return nil
}
