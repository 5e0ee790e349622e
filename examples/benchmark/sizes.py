import ztransport_bench

runs = ztransport_bench.measure(sizes=["128", "4KiB", "64KiB"], duration="2min")
figure = ztransport_bench.charts(runs)["Server CPU time against size"]
figure.set_size_inches(8, 4)
figure.savefig("cost.pdf")
