"""Sends again after an unknown outcome. The twin's reader recognizes a repeat by its number."""

import sys

import quorumlog
from dev.planted import ledger


def command(is_buggy):
    with quorumlog.connect() as client:
        client.topics.create("sales", partitions=1)
        producer = client.producer(delivery_timeout=10)
        sold = []
        for sale in ledger.jobs():
            send_until_confirmed(producer, sale)
            sold.append(sale)
        with client.consumer("sales", stop="latest") as consumer:
            booked = [int(record.value) for record in consumer]
    if not is_buggy:
        booked = list(dict.fromkeys(booked))
    print(f"checked {len(sold)} sales: {len(booked)} booked")
    sys.exit(0 if booked == sold else 1)


def send_until_confirmed(producer, sale):
    while True:
        try:
            producer.send("sales", str(sale).encode())
            producer.flush()
        except quorumlog.DeliveryFailed:
            print(f"sale {sale} is sent again")
        else:
            return


if __name__ == "__main__":
    ledger.main(command=command)
