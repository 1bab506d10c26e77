// Uses a Go client that was generated from the OpenAPI document, without any changes to it.
package main

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"os"
	"time"

	"coterie"
)

const timeout = "30s"

// large does not fit in 32 bits.
const large = int64(1) << 40

var ctx = context.Background()

func must[T any](result T, response *http.Response, err error) T {
	if err != nil && response != nil {
		body, _ := io.ReadAll(response.Body)
		panic(fmt.Sprintf("%v: %s", err, body))
	}
	if err != nil {
		panic(err)
	}
	return result
}

func expect[T comparable](got, want T) {
	if got != want {
		panic(fmt.Sprintf("got %v, want %v", got, want))
	}
}

func checkKeys(keys *coterie.KeysAPIService) {
	put := keys.PutKey(ctx, "default", "users/ö 1").TextValue(*coterie.NewTextValue("one"))
	expect(must(put.WriteQuorum(3).Timeout(timeout).Execute()).Required, 3)
	must(keys.UpdateKey(ctx, "default", "users/ö 1").Op("expire").Ttl("1h").Timeout(timeout).Execute())
	get := keys.GetKey(ctx, "default", "users/ö 1").ReadQuorum(3).Timeout(timeout)
	read := must(get.Execute()).KeyResult
	expect(read.GetValue(), "one")
	expect(read.Required, 3)
	expect(read.GetExpiresAtMs() > time.Now().UnixMilli(), true)
	must(keys.DeleteKey(ctx, "default", "users/ö 1").Timeout(timeout).Execute())
	_, _, err := get.Execute()
	missing := err.(*coterie.GenericOpenAPIError).Model().(coterie.KeyNotFound)
	expect(missing.KeyResult.GetCode(), "not_found")

	for _, keyspace := range []string{"strong", "record"} {
		increment := keys.UpdateKey(ctx, keyspace, "counter").Op("increment").By(large)
		expect(must(increment.Timeout(timeout).Execute()).KeyResult.GetValue(), fmt.Sprint(large))
	}
	put = keys.PutKey(ctx, "strong", "counter").TextValue(*coterie.NewTextValue("0"))
	_, _, err = put.IfNoneMatch("*").Timeout(timeout).Execute()
	expect(err.(*coterie.GenericOpenAPIError).Model().(coterie.ErrorResponse).Code, "condition_failed")
}

func checkRecords(keys *coterie.KeysAPIService) {
	var update coterie.KeyUpdate
	body := `{"operations": [{"field": "n", "increment": 2}, {"field": "s", "set": "text"}]}`
	must(0, nil, update.UnmarshalJSON([]byte(body)))
	must(keys.UpdateKey(ctx, "record", "user").Op("update").KeyUpdate(update).Timeout(timeout).Execute())
	get := keys.GetKey(ctx, "record", "user").Field([]string{"n", "s"}).Timeout(timeout)
	fields := must(get.Execute()).KeyResult.GetFields()
	expect(*fields["n"].Int64, 2)
	expect(*fields["s"].String, "text")
}

func checkOperations(keyspaces *coterie.KeyspacesAPIService) {
	add := coterie.NewTransactionOperation()
	add.SetKey("counter")
	add.SetAdd(1)
	transaction := coterie.NewTransaction([]coterie.TransactionOperation{*add})
	run := keyspaces.RunOperations(ctx, "strong").Timeout(timeout)
	result := must(run.Operations(coterie.Operations{Transaction: transaction}).Execute())
	expect(result.KeyResult.Results[0].GetCount(), large+1)

	get := coterie.NewBatchGet("get")
	get.SetKey("counter")
	batch := coterie.NewBatch([]coterie.BatchOperation{{BatchGet: get}})
	result = must(run.Op("batch").Operations(coterie.Operations{Batch: batch}).Execute())
	expect(result.BatchResponse.Results[0].BatchSuccess.GetValue(), fmt.Sprint(large+1))
	expect(len(must(keyspaces.ListKeys(ctx, "strong").Timeout(timeout).Execute()).Rows), 1)
}

func checkMonitoring(monitoring *coterie.MonitoringAPIService) {
	expect(len(must(monitoring.GetStatus(ctx).Execute()).Members), 3)
	must(monitoring.GetOverview(ctx).Execute())
	must(monitoring.ListTransfers(ctx).Execute())
	must(monitoring.InspectKey(ctx).Keyspace("record").Key("user").Execute())
	expect(len(must(monitoring.GetRing(ctx).Execute()).RingResponse.Members), 3)
	// Some of these keys have a token above the range of an int64.
	for key := 'a'; key <= 'z'; key++ {
		expect(len(must(monitoring.GetRing(ctx).Key(string(key)).Execute()).OwnersResponse.Owners), 3)
	}
}

func main() {
	configuration := coterie.NewConfiguration()
	configuration.Servers = coterie.ServerConfigurations{{URL: "http://" + os.Getenv("COTERIE_NODE")}}
	client := coterie.NewAPIClient(configuration)
	checkKeys(client.KeysAPI)
	checkRecords(client.KeysAPI)
	checkOperations(client.KeyspacesAPI)
	checkMonitoring(client.MonitoringAPI)
	fmt.Println("the generated client works")
}
