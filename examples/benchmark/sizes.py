import ztransport_bench

for size in ("128", "4KiB", "64KiB"):
    runs = ztransport_bench.measure(size=size, rate=400, duration="30s")
    print(ztransport_bench.answer(runs))
