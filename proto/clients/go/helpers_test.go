package kontiki

import (
	"context"
	"os"
	"reflect"
	"strings"
	"testing"
	"time"
)

type object = map[string]any

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func errorOf[T any](_ T, err error) error { return err }

func wantEqual[T any](t *testing.T, got, want T) {
	t.Helper()
	if !reflect.DeepEqual(got, want) {
		t.Fatalf("got %+v, want %+v", got, want)
	}
}

func wantError(t *testing.T, err error, part string) {
	t.Helper()
	if err == nil || !strings.Contains(err.Error(), part) {
		t.Fatalf("got the error %v, want one with %q", err, part)
	}
}

func writeFile(t *testing.T, path, content string) {
	t.Helper()
	wantEqual(t, os.WriteFile(path, []byte(content), 0o600), nil)
}

func testContext(t *testing.T) context.Context {
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	t.Cleanup(cancel)
	return ctx
}

// connect uses a context of the cluster that tests/it/sdk/fixture.rs in Kontiki's repository starts.
func connect(t *testing.T, contextName string) *Client {
	path := os.Getenv("KONTIKI_TEST_KUBECONFIG")
	if path == "" {
		t.Skip("KONTIKI_TEST_KUBECONFIG is not set")
	}
	client := must(NewClient(testContext(t), must(LoadConfig(path, contextName))))
	t.Cleanup(client.Close)
	return client
}

func configMaps(client *Client) API[object] {
	return NewAPI[object](client, "v1", "configmaps")
}
