package kontiki

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"testing"
	"time"
)

const validCluster = "server: 'https://first', certificate-authority-data: Y2E="

// writeConfig returns a new directory with the kubeconfig "config".
func writeConfig(t *testing.T, cluster, user string) string {
	dir := t.TempDir()
	writeFile(t, dir+"/config", fmt.Sprintf(`
current-context: c
contexts: [{name: c, context: {cluster: c, user: u}}]
clusters: [{name: c, cluster: {%s}}]
users: [{name: u, user: {%s}}]`, cluster, user))
	return dir
}

func credentialsIn(ctx context.Context, dir string) (credentials, time.Time, error) {
	config, err := LoadConfig(dir+"/config", "")
	if err != nil {
		return credentials{}, time.Time{}, err
	}
	return loadCredentials(ctx, &config)
}

func TestServersAreTheEntriesWithTheClustersPrefixAndCA(t *testing.T) {
	dir := writeConfig(t, validCluster, "")
	writeFile(t, dir+"/ca.crt", "ca")
	writeFile(t, dir+"/second", `
current-context: other
contexts: [{name: other, context: {cluster: c-1, user: u, namespace: shop}}]
clusters:
- {name: c, cluster: {server: 'https://shadowed', certificate-authority: ca.crt}}
- {name: c-1, cluster: {server: 'https://one:7443/', certificate-authority: ca.crt}}
- {name: c-2, cluster: {server: 'https://foreign', certificate-authority-data: b3RoZXI=}}
- {name: c-3, cluster: {server: 'https://named', certificate-authority: ca.crt, tls-server-name: a}}
- {name: d, cluster: {server: 'https://unrelated', certificate-authority: ca.crt}}`)
	t.Setenv("KUBECONFIG", fmt.Sprintf("%[1]s/config%[2]c%[1]s/missing%[2]c%[1]s/second", dir, filepath.ListSeparator))
	wantEqual(t, must(LoadConfig("", "")).servers, []string{"first:443", "one:7443"})
	other := must(LoadConfig("", "other"))
	wantEqual(t, other.servers, []string{"one:7443"})
	wantEqual(t, other.Namespace, "shop")
}

func TestTokenFileWinsOverTokenAndPlugin(t *testing.T) {
	dir := writeConfig(t, validCluster, "token: inline, tokenFile: token, exec: {command: 'false'}")
	writeFile(t, dir+"/token", "from-file\n")
	loaded, _, err := credentialsIn(testContext(t), dir)
	wantEqual(t, err, nil)
	wantEqual(t, loaded.token, "from-file")
}

type warningCounter struct {
	Logger
	count int
}

func (w *warningCounter) Warn(string, ...any) { w.count++ }

func TestUnreadableTokenFileFallsBackToTheLastToken(t *testing.T) {
	dir := writeConfig(t, validCluster, "token: inline, tokenFile: token")
	config, err := LoadConfig(dir+"/config", "")
	wantEqual(t, err, nil)
	token := func() string {
		loaded, err := readCredentials(&config)
		wantEqual(t, err, nil)
		return loaded.token
	}
	wantEqual(t, token(), "inline")
	writeFile(t, dir+"/token", "from-file")
	wantEqual(t, token(), "from-file")
	wantEqual(t, os.Remove(dir+"/token"), nil)
	warnings := &warningCounter{Logger: config.Logger}
	config.Logger = warnings
	wantEqual(t, token(), "from-file")
	wantEqual(t, token(), "from-file")
	wantEqual(t, warnings.count, 1)
}

func TestPluginGetsItsArgumentsAndSetsTheExpiry(t *testing.T) {
	dir := writeConfig(t, validCluster, `exec: {command: sh, args: [-c, 'echo "$OUT"'], env: [{name: OUT,
		value: '{"status": {"token": "t", "expirationTimestamp": "1970-01-01T00:01:00Z"}}'}]}`)
	loaded, expires, err := credentialsIn(testContext(t), dir)
	wantEqual(t, err, nil)
	wantEqual(t, loaded.token, "t")
	wantEqual(t, expires.Unix(), 60)
}

func TestUnusableSettingsAreRefusedByName(t *testing.T) {
	for _, test := range []struct{ cluster, user, want string }{
		{"server: 'http://a'", "", "https://HOST:PORT"},
		{"server: 'https://a/prefix'", "", "https://HOST:PORT"},
		{"server: 'https://a'", "", "no certificate-authority"},
		{"proxy-url: 'socks5://a'", "", "`proxy-url`"},
		{"insecure-skip-tls-verify: true", "", "`insecure-skip"},
		{validCluster, "as-groups: [a]", "`as-groups`"},
		{validCluster, "client-key-data: Y2E=", "both a client certificate"},
		{validCluster, "token: é", "printable ASCII"},
		{validCluster, "tokenFile: missing", "the tokenFile of user"},
		{validCluster, "exec: {command: 'false'}", "exit status 1"},
		{validCluster, `exec: {command: echo, args: ['{"status": {}}']}`, "neither"},
		{validCluster, "exec: {interactiveMode: Always}", "not supported"},
	} {
		_, _, err := credentialsIn(testContext(t), writeConfig(t, test.cluster, test.user))
		wantError(t, err, test.want)
	}
}
