package kontiki

import (
	"encoding/base64"
	"encoding/pem"
	"fmt"
	"net/http/httptest"
	"sync/atomic"
	"testing"
	"time"

	"github.com/kontiki/kontiki/proto/clients/go/apiv1"
	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/health"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/durationpb"
)

func startFake(t *testing.T, isReady bool, handle func(grpc.ServerStream) error) *httptest.Server {
	service := grpc.NewServer(grpc.UnknownServiceHandler(func(_ any, call grpc.ServerStream) error { return handle(call) }))
	readiness := health.NewServer()
	if !isReady {
		readiness.Shutdown()
	}
	healthpb.RegisterHealthServer(service, readiness)
	fake := httptest.NewUnstartedServer(service)
	fake.EnableHTTP2 = true
	fake.StartTLS()
	t.Cleanup(fake.Close)
	return fake
}

func connectToFakes(t *testing.T, fakes ...*httptest.Server) *Client {
	ca := pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: fakes[0].Certificate().Raw})
	cluster := fmt.Sprintf("server: %q, certificate-authority-data: %s", fakes[0].URL, base64.StdEncoding.EncodeToString(ca))
	config := must(LoadConfig(writeConfig(t, cluster, "")+"/config", ""))
	for _, fake := range fakes[1:] {
		config.servers = append(config.servers, fake.Listener.Addr().String())
	}
	client := must(NewClient(testContext(t), config))
	t.Cleanup(client.Close)
	return client
}

func TestCallsAvoidServersWithoutAQuorum(t *testing.T) {
	notReady := startFake(t, false, func(grpc.ServerStream) error { return status.Error(codes.DataLoss, "not ready") })
	justCutOff := startFake(t, true, func(call grpc.ServerStream) error {
		if headers, _ := metadata.FromIncomingContext(call.Context()); len(headers.Get("kontiki-failover")) == 0 {
			return status.Error(codes.DataLoss, "the call would wait for a leader")
		}
		return status.Error(codes.Unavailable, "no leader")
	})
	ready := startFake(t, true, func(call grpc.ServerStream) error { return call.SendMsg(&apiv1.Object{Raw: []byte("{}")}) })
	client := connectToFakes(t, notReady, justCutOff, ready)
	for i := 0; i < 6; i++ {
		must(configMaps(client).Get(testContext(t), Key{}))
	}
	client.Close()
	wantEqual(t, errorOf(configMaps(client).Get(testContext(t), Key{})), ErrClosed)
}

func TestListThatBreaksOffStartsAgain(t *testing.T) {
	var attempts atomic.Int32
	client := connectToFakes(t, startFake(t, true, func(call grpc.ServerStream) error {
		page := &apiv1.ListResponse{Items: []*apiv1.Object{{Raw: []byte("{}")}}}
		if err := call.SendMsg(page); err != nil || attempts.Add(1) == 1 {
			return status.Error(codes.Unavailable, "stopping")
		}
		return call.SendMsg(page)
	}))
	wantEqual(t, len(must(configMaps(client).List(testContext(t), Selection{})).Items), 2)
}

func TestThrottledCallIsRetriedOnlyWithinItsDeadline(t *testing.T) {
	var attempts atomic.Int32
	client := connectToFakes(t, startFake(t, true, func(grpc.ServerStream) error {
		delay := time.Hour
		if attempts.Add(1) == 1 {
			delay = time.Millisecond
		}
		return must(status.New(codes.ResourceExhausted, "busy").WithDetails(
			&errdetails.ErrorInfo{Metadata: map[string]string{"http": "429"}},
			&errdetails.RetryInfo{RetryDelay: durationpb.New(delay)},
		)).Err()
	}))
	wantEqual(t, statusOf(errorOf(configMaps(client).Get(testContext(t), Key{}))).RetryAfter, time.Hour)
}
