class Cart {
    static long add_prices(int depth) {
        return depth == 0 ? 1 : add_prices(depth - 1) + add_prices(depth - 1);
    }

    public static void main(String[] args) {
        while (add_prices(20) > 0) {}
    }
}
