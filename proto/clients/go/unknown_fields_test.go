package kontiki

import (
	"reflect"
	"testing"
)

func TestUnknownFieldsOfListItemsStayWithTheirItem(t *testing.T) {
	type item struct {
		Name string `json:"name,omitempty"`
		Port int    `json:"port,omitempty"`
	}
	type partial struct {
		Items []item `json:"items"`
	}
	complete := func(stored, wanted string) ([]byte, error) {
		return withUnknownFields(reflect.TypeOf(&partial{}), []byte(stored), []byte(wanted))
	}
	named := `{"items":[{"name":"a","x":1},{"name":"b","x":9007199254740993}]}`
	wantEqual(t, string(must(complete(named, `{"items":[{"name":"b","port":1}]}`))),
		`{"items":[{"name":"b","port":1,"x":9007199254740993}]}`)
	unnamed := `{"items":[{"port":1,"x":1}]}`
	wantEqual(t, string(must(complete(unnamed, `{"items":[{"port":2},{"port":1}]}`))),
		`{"items":[{"port":2},{"port":1,"x":1}]}`)
	wantError(t, errorOf(complete(unnamed, `{"items":[{"port":2}]}`)), ".items[0]")
}
