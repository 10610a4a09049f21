// Creates a ConfigMap every 100 ms and watches them, with plain grpc-go, while servers fail.
//
// It needs the files that docs/how-to/grpc.md describes, service-config.json, and KONTIKI_SERVERS=HOST:PORT,...
package main

import (
	"context"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"encoding/hex"
	"encoding/json"
	"fmt"
	"io"
	"log"
	"net"
	"os"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	_ "google.golang.org/grpc/health" // Without this import, healthCheckConfig is ignored.
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/resolver"
	"google.golang.org/grpc/resolver/manual"
	"google.golang.org/grpc/status"

	"hello/api"
)

var kind = &api.Resource{Version: "v1", Resource: "configmaps"}

// grpc-go pings at most every 10 s. But a server repeats its health status every second, so a
// connection that has been silent for two seconds is dead.
type idleLimitConn struct{ net.Conn }

func (c idleLimitConn) Read(buffer []byte) (int, error) {
	if err := c.SetReadDeadline(time.Now().Add(2 * time.Second)); err != nil {
		return 0, err
	}
	return c.Conn.Read(buffer)
}

func dial(ctx context.Context, address string) (net.Conn, error) {
	conn, err := new(net.Dialer).DialContext(ctx, "tcp", address)
	if err != nil {
		return nil, err
	}
	return idleLimitConn{conn}, nil
}

func connect() *grpc.ClientConn {
	// grpc-go has no `ipv4:` target.
	var state resolver.State
	for _, address := range strings.Split(os.Getenv("KONTIKI_SERVERS"), ",") {
		state.Addresses = append(state.Addresses, resolver.Address{Addr: address})
	}
	servers := manual.NewBuilderWithScheme("kontiki")
	servers.InitialState(state)

	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(must(os.ReadFile("ca.crt")))
	me := must(tls.LoadX509KeyPair("admin.crt", "admin.key"))
	reconnect := backoff.DefaultConfig
	reconnect.MaxDelay = time.Second
	return must(grpc.NewClient("kontiki:///kubernetes",
		grpc.WithResolvers(servers),
		grpc.WithTransportCredentials(credentials.NewTLS(&tls.Config{RootCAs: roots, Certificates: []tls.Certificate{me}})),
		grpc.WithContextDialer(dial),
		grpc.WithConnectParams(grpc.ConnectParams{Backoff: reconnect, MinConnectTimeout: 5 * time.Second}),
		grpc.WithDefaultServiceConfig(string(must(os.ReadFile("service-config.json")))),
	))
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func report(verb string, object *api.Object) {
	var named struct{ Metadata struct{ Name string } }
	if err := json.Unmarshal(object.Raw, &named); err != nil {
		log.Fatal(err)
	}
	fmt.Println(verb, named.Metadata.Name)
}

func waitOrExit(err error) {
	if err != io.EOF && status.Code(err) != codes.Unavailable {
		log.Fatal(err)
	}
	time.Sleep(100 * time.Millisecond)
}

func watch(ctx context.Context, resources api.ResourcesClient) {
	request := &api.WatchRequest{Resource: kind, LabelSelector: "example=go", Bookmarks: true}
	for {
		changes, err := resources.Watch(ctx, request)
		for err == nil {
			var change *api.WatchResponse
			if change, err = changes.Recv(); err == nil {
				request.AfterRevision = change.Revision
				if change.Type == api.EventType_ADDED {
					report("watched", change.Object)
				}
			}
		}
		waitOrExit(err)
	}
}

func create(ctx context.Context, resources api.ResourcesClient) *api.Object {
	body := []byte(`{"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"generateName": "go-", "labels": {"example": "go"}}}`)
	key := make([]byte, 16)
	must(rand.Read(key))
	ctx = metadata.AppendToOutgoingContext(ctx, "idempotency-key", hex.EncodeToString(key))
	ctx, cancel := context.WithTimeout(ctx, 30*time.Second)
	defer cancel()
	// The library gives up after five attempts, which an election can outlast.
	for {
		created, err := resources.Create(ctx, &api.CreateRequest{Resource: kind, Namespace: "default", Object: &api.Object{Raw: body}})
		if err == nil {
			return created
		}
		waitOrExit(err)
	}
}

func main() {
	resources := api.NewResourcesClient(connect())
	ctx := metadata.AppendToOutgoingContext(context.Background(), "kontiki-failover", "true")
	go watch(ctx, resources)
	for {
		report("created", create(ctx, resources))
		time.Sleep(100 * time.Millisecond)
	}
}
