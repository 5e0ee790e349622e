package main

import (
	"context"
	"fmt"
	"io"
	"log"
	"time"

	"example.com/client/shop"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"
)

func main() {
	connection, err := grpc.NewClient("127.0.0.1:9000",
		grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		log.Fatal(err)
	}
	defer connection.Close()
	orders := shop.NewOrdersClient(connection)
	ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
	defer cancel()

	receipt, err := orders.Place(ctx, &shop.Order{Item: "tea", Count: 2})
	if err != nil {
		log.Fatal(err)
	}
	steps, err := orders.Follow(ctx, receipt)
	for err == nil {
		var progress *shop.Progress
		if progress, err = steps.Recv(); err == nil {
			fmt.Println(progress.Step)
		}
	}
	if err != io.EOF {
		log.Fatal(err)
	}
	_, err = orders.Place(ctx, &shop.Order{Item: "coffee", Count: 1})
	fmt.Println(status.Code(err), status.Convert(err).Message())
}
