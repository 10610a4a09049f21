package kontiki

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/kontiki/kontiki/proto/clients/go/apiv1"
	"google.golang.org/grpc/codes"
)

func TestVerbsErrorsAndWarnings(t *testing.T) {
	ctx := testContext(t)
	client := connect(t, "kontiki")
	var warnings []string
	client.session.config.OnWarning = func(text string) { warnings = append(warnings, text) }
	api := configMaps(client)
	key := Key{"default", "a"}
	must(api.WithOptions(&apiv1.WriteOptions{DryRun: true}).Create(ctx, "metadata: {name: a, lables: {}}"))
	wantEqual(t, len(warnings), 1)
	wantEqual(t, statusOf(errorOf(api.Get(ctx, key))).HTTPStatus, 404)

	created := *must(api.Apply(ctx, "apiVersion: v1\nkind: ConfigMap\nmetadata: {name: a}", ApplyOptions{FieldManager: "test"}))
	created["data"] = object{"a": "1"}
	must(api.Update(ctx, created))
	wantEqual(t, Reason(errorOf(api.Update(ctx, created))), "Conflict")
	patched := *must(api.Patch(ctx, key, MergePatch, `{"data": {"b": "2"}}`))
	wantEqual[any](t, patched["data"], object{"a": "1", "b": "2"})
	invalid := statusOf(errorOf(api.Create(ctx, "metadata: {name: Not Valid, anotations: {}}")))
	wantEqual(t, invalid.Causes[0].Field, "metadata.name")
	wantEqual(t, len(warnings), 2)
	wantError(t, errorOf(NewAPI[int](client, "v1", "configmaps").Get(ctx, key)), "ConfigMap default/a")

	selection := Selection{FieldSelector: "metadata.name=a"}
	list := must(api.List(ctx, selection))
	wantEqual(t, must(api.Delete(ctx, key)), true)
	wantEqual(t, io.EOF, api.Watch(selection).After(list.Revision).Run(ctx, func(event Event[object]) error {
		wantEqual(t, event.Type, Deleted)
		return io.EOF
	}))
}

func TestMaskedObjectCannotBeWrittenBack(t *testing.T) {
	type withoutMarker struct {
		Metadata Key               `json:"metadata"`
		Data     map[string]string `json:"data"`
	}
	ctx := testContext(t)
	client := connect(t, "kontiki")
	maps := configMaps(client)
	structs := NewAPI[withoutMarker](client, "v1", "configmaps")
	created := must(structs.Create(ctx, "{metadata: {name: masked}, data: {a: a, b: b}}"))
	must(structs.Update(ctx, created))
	selection := Selection{FieldSelector: "metadata.name=masked", Fields: []string{"data.a"}}
	wantError(t, errorOf(maps.Update(ctx, must(maps.List(ctx, selection)).Items[0])), "incomplete")
	wantError(t, errorOf(structs.Update(ctx, *must(structs.List(ctx, selection)).Items[0])), "incomplete")
	wantEqual(t, must(structs.Update(ctx, must(maps.Get(ctx, created.Metadata)))), created)
}

func TestUpdateKeepsTheFieldsThatAStructLacks(t *testing.T) {
	type partial struct {
		Metadata Key               `json:"metadata"`
		Data     map[string]string `json:"data"`
	}
	ctx := testContext(t)
	client := connect(t, "kontiki")
	structs := NewAPI[partial](client, "v1", "configmaps")
	created := must(structs.Create(ctx, "{metadata: {name: partial, labels: {partial: a}}, data: {a: a}, binaryData: {c: Yw==}}"))
	created.Data = map[string]string{"b": "b"}
	must(structs.Update(ctx, created))
	stored := *must(configMaps(client).Get(ctx, created.Metadata))
	wantEqual(t, []any{stored["data"], stored["binaryData"], stored["metadata"].(object)["labels"]},
		[]any{object{"b": "b"}, object{"c": "Yw=="}, object{"partial": "a"}})
}

func TestWriteWhoseResponseIsLostIsNotRepeated(t *testing.T) {
	api := configMaps(connect(t, "lossy"))
	for i := 0; i < 2; i++ {
		must(api.Create(testContext(t), "metadata: {generateName: go-, labels: {once: go}}"))
	}
	wantEqual(t, len(must(api.List(testContext(t), Selection{LabelSelector: "once"})).Items), 2)
}

func TestWatchResumesAndInformerListsAgain(t *testing.T) {
	ctx := testContext(t)
	direct := configMaps(connect(t, "kontiki"))
	lossy := configMaps(connect(t, "lossy"))
	create := func(name string) { must(direct.Create(ctx, "metadata: {labels: {watched: go}, name: "+name+"}")) }
	watched := Selection{LabelSelector: "watched"}
	create("unseen")
	var events []string
	wantEqual(t, io.EOF, lossy.Watch(watched).Run(ctx, func(event Event[object]) error {
		events = append(events, string(event.Type)+event.Key.Name)
		if event.Type == Synced {
			create("break")
			create("last")
		} else if event.Key.Name == "last" {
			return io.EOF
		}
		return nil
	}))
	wantEqual(t, events, []string{"RESET", "ADDEDunseen", "SYNCED", "ADDEDbreak", "ADDEDlast"})

	changes := make(chan string, 8)
	informer := NewInformer(lossy.Watch(watched), func(key Key, _, after *object) { changes <- fmt.Sprint(key, after != nil) })
	go func() { changes <- informer.Run(ctx).Error() }()
	for range must(informer.List(ctx)) {
		<-changes
	}
	must(direct.Delete(ctx, Key{"default", "unseen"}))
	wantEqual(t, <-changes, "default/unseen false")
	wantEqual(t, must(informer.Get(ctx, Key{"default", "unseen"})), nil)
	wantEqual(t, len(must(informer.List(ctx))), 2)
}

func TestRejectedTokenIsReportedAndReloaded(t *testing.T) {
	dir := connect(t, "kontiki").session.config.user.dir
	writeFile(t, filepath.Join(dir, "token"), "wrong")
	client := connect(t, "token")
	wantEqual(t, statusOf(errorOf(configMaps(client).List(testContext(t), Selection{}))).Code, codes.Unauthenticated)

	writeFile(t, filepath.Join(dir, "token"), string(must(os.ReadFile(filepath.Join(dir, "valid-token")))))
	controller := NewController(client)
	AddWatch(controller, configMaps(client).Watch(Selection{}))
	wantError(t, controller.Run(testContext(t), nil), "default:nobody")
	wantEqual(t, Reason(client.Lead(testContext(t), Election{Name: "forbidden"}, nil)), "Forbidden")
}

func TestPluginSuppliesAClientCertificate(t *testing.T) {
	must(configMaps(connect(t, "plugin")).List(testContext(t), Selection{}))
}

func TestDeadlineNamesTheConnectionError(t *testing.T) {
	t.Parallel()
	ctx, cancel := context.WithTimeout(testContext(t), 3*time.Second)
	defer cancel()
	_, err := configMaps(connect(t, "misnamed")).List(ctx, Selection{})
	wantError(t, err, "wrong.example")
	wantEqual(t, errors.Is(err, context.DeadlineExceeded), true)
}

func TestEventThatFailsItsHandlerIsDeliveredAgain(t *testing.T) {
	ctx := testContext(t)
	api := configMaps(connect(t, "kontiki"))
	selection := Selection{LabelSelector: "again"}
	watch := api.Watch(selection).After(must(api.List(ctx, selection)).Revision)
	for _, name := range []string{"again-1", "again-2"} {
		must(api.Create(ctx, "metadata: {labels: {again: go}, name: "+name+"}"))
		wantEqual(t, io.EOF, watch.Run(ctx, func(event Event[object]) error {
			wantEqual(t, event.Key.Name, "again-1")
			return io.EOF
		}))
	}
}
