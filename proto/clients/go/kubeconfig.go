package kontiki

import (
	"bytes"
	"encoding/base64"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"net/url"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"

	"sigs.k8s.io/yaml"
)

// These fields would change the route, the verification of servers or the client's identity.
var unsupportedFields = []string{
	"insecure-skip-tls-verify", "proxy-url", "auth-provider", "username",
	"as", "as-uid", "as-groups", "as-user-extra",
}

// A kubeconfig is several files, merged as kubectl does: the first value of each name wins.
type kubeconfig struct {
	currentContext string
	entries        []*entry
}

// An entry is a cluster, a user or a context.
type entry struct {
	kind, name string
	dir        string // where relative paths start
	fields     map[string]any
	lastToken  atomic.Pointer[string] // last read from tokenFile

	tokenFileFailing atomic.Bool // so that only the first of consecutive failures is logged
}

func defaultPaths() ([]string, error) {
	if listed := os.Getenv("KUBECONFIG"); listed != "" {
		return existing(filepath.SplitList(listed))
	}
	dataDir := os.Getenv("KONTIKI_DATA_DIR")
	if dataDir == "" {
		dataDir = "~/.kontiki"
	}
	found, err := existing([]string{"~/.kube/config", dataDir + "/kubeconfig"})
	if err != nil {
		return nil, err
	}
	return found[:1], nil
}

func existing(candidates []string) ([]string, error) {
	var found []string
	for _, path := range candidates {
		if home, err := os.UserHomeDir(); err == nil && strings.HasPrefix(path, "~/") {
			path = filepath.Join(home, path[2:])
		}
		if _, err := os.Stat(path); !errors.Is(err, fs.ErrNotExist) {
			found = append(found, path)
		}
	}
	if len(found) == 0 {
		return nil, fmt.Errorf("no kubeconfig found at %s: set KUBECONFIG to one", strings.Join(candidates, ", "))
	}
	return found, nil
}

func (k *kubeconfig) merge(path string) error {
	dir, err := filepath.Abs(filepath.Dir(path))
	if err != nil {
		return err
	}
	text, err := os.ReadFile(path)
	if err != nil {
		return err
	}
	var file struct {
		CurrentContext            string `json:"current-context"`
		Clusters, Users, Contexts []struct {
			Name                   string
			Cluster, User, Context map[string]any
		}
	}
	if err := yaml.Unmarshal(text, &file); err != nil {
		return err
	}
	if k.currentContext == "" {
		k.currentContext = file.CurrentContext
	}
	for _, item := range file.Clusters {
		k.add(&entry{kind: "cluster", name: item.Name, dir: dir, fields: item.Cluster})
	}
	for _, item := range file.Users {
		k.add(&entry{kind: "user", name: item.Name, dir: dir, fields: item.User})
	}
	for _, item := range file.Contexts {
		k.add(&entry{kind: "context", name: item.Name, dir: dir, fields: item.Context})
	}
	return nil
}

func (k *kubeconfig) add(added *entry) {
	for _, e := range k.entries {
		if e.kind == added.kind && e.name == added.name {
			return
		}
	}
	k.entries = append(k.entries, added)
}

func (k *kubeconfig) find(kind, name string) (*entry, error) {
	var available []string
	for _, e := range k.entries {
		if e.kind != kind {
			continue
		}
		if e.name == name {
			return e, e.checkSupported()
		}
		available = append(available, e.name)
	}
	return nil, fmt.Errorf("%s %q not found in the kubeconfig; available: %q", kind, name, available)
}

// servers returns the address of a cluster, and those of its other servers.
func (k *kubeconfig) servers(cluster *entry) ([]string, error) {
	var addresses []string
	seen := map[string]bool{}
	for _, e := range k.entries {
		if e != cluster && !e.isServerOf(cluster) {
			continue
		}
		address, err := e.address()
		if err != nil {
			return nil, err
		}
		if !seen[address] {
			seen[address] = true
			addresses = append(addresses, address)
		}
	}
	return addresses, nil
}

func (e *entry) String() string {
	return fmt.Sprintf("%s %q in the kubeconfig", e.kind, e.name)
}

func (e *entry) checkSupported() error {
	for _, field := range unsupportedFields {
		if e.has(field) {
			return fmt.Errorf("%v sets `%s`, which is not supported: use a context without it", e, field)
		}
	}
	return nil
}

func (e *entry) has(field string) bool {
	switch value := e.fields[field].(type) {
	case []any:
		return len(value) > 0
	case map[string]any:
		return len(value) > 0
	default:
		return value != nil && value != false && value != ""
	}
}

func (e *entry) text(field string) string {
	if e.fields[field] == nil {
		return ""
	}
	return fmt.Sprint(e.fields[field])
}

func (e *entry) resolve(path string) string {
	if filepath.IsAbs(path) {
		return path
	}
	return filepath.Join(e.dir, path)
}

// readFile returns the content of the file that a field names, or nil if the field is not set.
func (e *entry) readFile(field string) ([]byte, error) {
	if !e.has(field) {
		return nil, nil
	}
	content, err := os.ReadFile(e.resolve(e.text(field)))
	if err != nil {
		return nil, fmt.Errorf("cannot read the %s of %v: %w", field, e, err)
	}
	return content, nil
}

// token returns the contents of a user's tokenFile. As in client-go, if that is unreadable or
// empty, it returns its previous contents, or else the token field.
func (e *entry) token(logger Logger) (string, error) {
	content, err := e.readFile("tokenFile")
	if token := strings.TrimSpace(string(content)); token != "" {
		e.lastToken.Store(&token)
	}
	token := e.text("token")
	if last := e.lastToken.Load(); last != nil {
		token = *last
	}
	if token == "" {
		return "", err
	}
	if wasFailing := e.tokenFileFailing.Swap(err != nil); err != nil && !wasFailing {
		logger.Warn("cannot reload the token; using the last one", "error", err)
	}
	return token, nil
}

func (e *entry) pem(field string) ([]byte, error) {
	data := strings.Join(strings.Fields(e.text(field+"-data")), "")
	if data == "" {
		return e.readFile(field)
	}
	decoded, err := base64.StdEncoding.DecodeString(data)
	if err != nil {
		return nil, fmt.Errorf("%s-data of %v is invalid: %w", field, e, err)
	}
	return decoded, nil
}

func (e *entry) ca() ([]byte, error) {
	ca, err := e.pem("certificate-authority")
	if err == nil && len(ca) == 0 {
		return nil, fmt.Errorf("%v has no certificate-authority: add the cluster's CA", e)
	}
	return ca, err
}

func (e *entry) address() (string, error) {
	server, err := url.Parse(e.text("server"))
	if err != nil || server.Scheme != "https" || server.Hostname() == "" || len(server.Path) > 1 {
		return "", fmt.Errorf("%v has the server %q: use the form https://HOST:PORT", e, e.text("server"))
	}
	if server.Port() == "" {
		return net.JoinHostPort(server.Hostname(), "443"), nil
	}
	return server.Host, nil
}

// isServerOf recognizes the entries CLUSTER-SUFFIX that `kontiki up` and `kontiki login` write.
func (e *entry) isServerOf(cluster *entry) bool {
	if e.kind != "cluster" || !strings.HasPrefix(e.name, cluster.name+"-") {
		return false
	}
	if e.has("proxy-url") || e.text("tls-server-name") != cluster.text("tls-server-name") {
		return false
	}
	// An entry whose CA is unknown belongs to another cluster.
	own, ownErr := e.ca()
	expected, expectedErr := cluster.ca()
	return ownErr == nil && expectedErr == nil && bytes.Equal(own, expected)
}
