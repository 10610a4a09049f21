package kontiki

import (
	"context"
	"fmt"
	"strings"

	"github.com/kontiki/kontiki/proto/clients/go/apiv1"
	"google.golang.org/protobuf/proto"
)

// An API has the verbs of a resource type whose objects are decoded as T. It is safe for concurrent
// use. Each call is retried until its deadline, and a server's error is a [*StatusError].
//
// A write takes any value that encodes to the object's JSON, or a manifest's YAML or JSON text as a
// string or a []byte. It finds its target by the object's metadata. An object that needs a namespace
// and has none gets the context's.
type API[T any] struct {
	client      *Client
	resource    *apiv1.Resource
	subresource string
	options     *apiv1.WriteOptions
}

// A List has all matching objects at one revision.
type List[T any] struct {
	Items    []*T
	Revision int64
}

// The formats of a patch.
const (
	JSONPatch           = apiv1.PatchType_JSON_PATCH
	MergePatch          = apiv1.PatchType_MERGE_PATCH
	StrategicMergePatch = apiv1.PatchType_STRATEGIC_MERGE_PATCH
)

// ApplyOptions are the options of a server-side apply.
type ApplyOptions struct {
	// FieldManager is required.
	FieldManager string
	// Force takes over the fields of other managers.
	Force bool
}

// NewAPI returns the verbs of a resource type, such as ("apps/v1", "deployments").
func NewAPI[T any](client *Client, apiVersion, plural string) API[T] {
	resource := &apiv1.Resource{Version: apiVersion, Resource: plural}
	if group, version, ok := strings.Cut(apiVersion, "/"); ok {
		resource.Group = group
		resource.Version = version
	}
	return API[T]{client: client, resource: resource}
}

// Subresource returns a copy whose calls go to a subresource, such as "status".
func (a API[T]) Subresource(name string) API[T] {
	a.subresource = name
	return a
}

// WithOptions returns a copy whose writes have these options.
func (a API[T]) WithOptions(options *apiv1.WriteOptions) API[T] {
	a.options = options
	return a
}

// Ref returns the reference to an object, for the writes and checks of [Client.Transact].
func (a API[T]) Ref(key Key) *apiv1.ObjectRef {
	return &apiv1.ObjectRef{Resource: a.resource, Namespace: key.Namespace, Name: key.Name, Subresource: a.subresource}
}

// Get returns the latest state of an object.
func (a API[T]) Get(ctx context.Context, key Key) (*T, error) {
	object := &apiv1.Object{}
	if err := a.client.session.call(ctx, request{method: "Get", message: &apiv1.GetRequest{Ref: a.Ref(key)}}, object); err != nil {
		return nil, err
	}
	return decode[T](object)
}

// List returns the latest state of the selected objects.
func (a API[T]) List(ctx context.Context, selection Selection) (*List[T], error) {
	r, err := a.collectionRequest("List", selection.Fields, &apiv1.ListRequest{
		Resource:      a.resource,
		Namespace:     selection.Namespace,
		LabelSelector: selection.LabelSelector,
		FieldSelector: selection.FieldSelector,
	})
	if err != nil {
		return nil, err
	}
	response := &apiv1.ListResponse{}
	if err := a.client.session.call(ctx, r, response); err != nil {
		return nil, err
	}
	list := &List[T]{Items: make([]*T, len(response.Items)), Revision: response.Revision}
	for i, item := range response.Items {
		if list.Items[i], err = decode[T](item); err != nil {
			return nil, err
		}
	}
	return list, nil
}

// Create creates an object, or a subresource such as an eviction.
func (a API[T]) Create(ctx context.Context, object any) (*T, error) {
	return a.writeObject(object, func(key Key, encoded *apiv1.Object) (*T, error) {
		create := &apiv1.CreateRequest{
			Resource: a.resource, Namespace: key.Namespace, Name: key.Name, Subresource: a.subresource,
			Object: encoded, Options: a.options,
		}
		return a.write(ctx, "Create", create, &apiv1.Write{Write: &apiv1.Write_Create{Create: create}})
	})
}

// Update replaces an object. It fails with the reason "Conflict" if the object has changed since its
// resourceVersion, and refuses a masked object.
//
// The fields that a struct lacks keep their values. For that, Update reads the object first.
func (a API[T]) Update(ctx context.Context, object any) (*T, error) {
	if err := a.checkIsComplete(object); err != nil {
		return nil, err
	}
	return a.writeObject(object, func(key Key, encoded *apiv1.Object) (*T, error) {
		send := func(raw []byte) (*T, error) {
			update := &apiv1.UpdateRequest{Ref: a.Ref(key), Object: &apiv1.Object{Raw: raw}, Options: a.options}
			return a.write(ctx, "Update", update, &apiv1.Write{Write: &apiv1.Write_Update{Update: update}})
		}
		if holdsAnyField(object) {
			return send(encoded.Raw)
		}
		return a.updateKnownFields(ctx, key, object, send)
	})
}

// Apply performs a server-side apply.
func (a API[T]) Apply(ctx context.Context, object any, options ApplyOptions) (*T, error) {
	return a.writeObject(object, func(key Key, encoded *apiv1.Object) (*T, error) {
		apply := &apiv1.ApplyRequest{
			Ref: a.Ref(key), Object: encoded, FieldManager: options.FieldManager, Force: options.Force, Options: a.options,
		}
		return a.write(ctx, "Apply", apply, &apiv1.Write{Write: &apiv1.Write_Apply{Apply: apply}})
	})
}

// Patch changes part of an object. Like an object, the patch is a value or its text.
func (a API[T]) Patch(ctx context.Context, key Key, format apiv1.PatchType, patch any) (*T, error) {
	raw, err := toJSON(patch)
	if err != nil {
		return nil, err
	}
	message := &apiv1.PatchRequest{Ref: a.Ref(key), Type: format, Patch: raw, Options: a.options}
	return a.write(ctx, "Patch", message, &apiv1.Write{Write: &apiv1.Write_Patch{Patch: message}})
}

// Delete deletes an object. One that is not gone yet waits for finalizers or a grace period.
func (a API[T]) Delete(ctx context.Context, key Key) (gone bool, err error) {
	message := &apiv1.DeleteRequest{Ref: a.Ref(key), Options: a.options}
	if a.client.fence == nil {
		response := &apiv1.DeleteResponse{}
		err := a.client.session.write(ctx, "Delete", message, response)
		return response.Gone, err
	}
	object, err := a.client.transactOne(ctx, &apiv1.Write{Write: &apiv1.Write_Delete{Delete: message}})
	if err != nil {
		return false, err
	}
	return isGone(object)
}

func (a API[T]) collectionRequest(method string, fields []string, message proto.Message) (request, error) {
	if a.subresource != "" {
		return request{}, fmt.Errorf("cannot list or watch the subresource %s", a.subresource)
	}
	mask, err := a.useMask(fields)
	return request{method, message, mask}, err
}

func (a API[T]) writeObject(object any, send func(Key, *apiv1.Object) (*T, error)) (*T, error) {
	raw, err := toJSON(object)
	if err != nil {
		return nil, err
	}
	key, err := keyOf(raw)
	if err != nil {
		return nil, err
	}
	result, err := send(key, &apiv1.Object{Raw: raw})
	// Only the server knows whether the resource type has namespaces.
	if key.Namespace == "" && Reason(err) == "BadRequest" && strings.Contains(err.Error(), "namespace: required") {
		return send(Key{a.client.Namespace(), key.Name}, &apiv1.Object{Raw: raw})
	}
	return result, err
}

// write sends message to its method. A leader sends the same request as a transaction's write.
func (a API[T]) write(ctx context.Context, method string, message proto.Message, write *apiv1.Write) (*T, error) {
	var err error
	object := &apiv1.Object{}
	if a.client.fence == nil {
		err = a.client.session.write(ctx, method, message, object)
	} else {
		object, err = a.client.transactOne(ctx, write)
	}
	if err != nil {
		return nil, err
	}
	return decode[T](object)
}
