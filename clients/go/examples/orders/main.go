// Orders is the service of the guide docs/guides/event-sourcing.md.
//
//	orders serve ADDRESS       takes orders over HTTP, as the active writer or as a standby
//	orders project DIRECTORY   keeps the balance of each account in a file
package main

import (
	"cmp"
	"context"
	"log"
	"os"
	"strings"

	millrace "millrace.example/clients/go"
)

const basin = "orders-basin"

func main() {
	if len(os.Args) != 3 || os.Args[1] != "serve" && os.Args[1] != "project" {
		log.Fatal("usage: orders serve ADDRESS | orders project DIRECTORY")
	}
	client, err := millrace.New(millrace.Config{
		Endpoints: strings.Split(cmp.Or(os.Getenv("S2_ACCOUNT_ENDPOINT"), "http://127.0.0.1:8080"), ","),
		Token:     os.Getenv("S2_ACCESS_TOKEN"),
	})
	if err != nil {
		log.Fatal(err)
	}
	if os.Args[1] == "serve" {
		log.Fatal(serve(context.Background(), client, os.Args[2]))
	}
	log.Fatal(project(context.Background(), client, os.Args[2]))
}
