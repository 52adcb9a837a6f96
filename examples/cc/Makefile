# googletest with one of its samples. It knows nothing of kosfs.
SOURCES := samples/sample1.cc samples/sample1_unittest.cc $(filter-out %/gtest-all.cc,$(wildcard src/*.cc))
CXXFLAGS := -std=c++14 -Iinclude -I.

sample: $(SOURCES:.cc=.o)
	$(CXX) -o $@ $^
