package kontiki

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"strings"
	"time"
)

const pluginTimeout = time.Minute

// execConfig is the `exec` field of a kubeconfig's user.
type execConfig struct {
	APIVersion, Command, InteractiveMode string
	Args                                 []string
	Env                                  []struct{ Name, Value string }
	ProvideClusterInfo                   bool
}

// execStatus is the status of an ExecCredential.
type execStatus struct {
	Token, ClientCertificateData, ClientKeyData string
	ExpirationTimestamp                         time.Time
}

func runPlugin(ctx context.Context, user *entry) (*execStatus, error) {
	ctx, cancel := context.WithTimeout(ctx, pluginTimeout)
	defer cancel()
	command, err := pluginCommand(ctx, user)
	if err != nil {
		return nil, err
	}
	printed, err := output(ctx, command)
	if err != nil {
		return nil, fmt.Errorf("%s: %w", command.Path, err)
	}
	var credential struct{ Status execStatus }
	if err := json.Unmarshal(printed, &credential); err != nil {
		return nil, fmt.Errorf("%s printed no ExecCredential: %w", command.Path, err)
	}
	if credential.Status.Token == "" && credential.Status.ClientCertificateData == "" {
		return nil, fmt.Errorf("%s printed neither a token nor a client certificate", command.Path)
	}
	return &credential.Status, nil
}

func pluginCommand(ctx context.Context, user *entry) (*exec.Cmd, error) {
	var plugin execConfig
	if err := convert(user.fields["exec"], &plugin); err != nil {
		return nil, err
	}
	if plugin.InteractiveMode == "Always" || plugin.ProvideClusterInfo {
		return nil, errors.New("`interactiveMode: Always` and `provideClusterInfo` are not supported: use a token or a client certificate")
	}
	if strings.Contains(plugin.Command, "/") {
		plugin.Command = user.resolve(plugin.Command)
	}
	command := exec.CommandContext(ctx, plugin.Command, plugin.Args...)
	command.Stderr = os.Stderr
	command.Env = os.Environ()
	for _, variable := range plugin.Env {
		command.Env = append(command.Env, variable.Name+"="+variable.Value)
	}
	const info = `KUBERNETES_EXEC_INFO={"apiVersion":%q,"kind":"ExecCredential","spec":{"interactive":false}}`
	command.Env = append(command.Env, fmt.Sprintf(info, plugin.APIVersion))
	return command, nil
}

// output is like command.Output, but also returns when ctx is done if a child of the command still
// holds its stdout open.
func output(ctx context.Context, command *exec.Cmd) ([]byte, error) {
	var printed []byte
	done := make(chan error, 1)
	go func() {
		var err error
		printed, err = command.Output()
		done <- err
	}()
	select {
	case err := <-done:
		return printed, err
	case <-ctx.Done():
		return nil, ctx.Err()
	}
}
